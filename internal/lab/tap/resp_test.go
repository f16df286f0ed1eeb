package tap

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"
	"testing/iotest"
)

// randomValue returns a value and appends its encoding.
func randomValue(random *rand.Rand, depth int, encoded *[]byte) value {
	kinds := "+-:,#(_$!=*~>%"
	if depth > 3 {
		kinds = kinds[:strings.IndexByte(kinds, '*')]
	}
	v := value{kind: kinds[random.IntN(len(kinds))]}
	switch {
	case v.kind == '_':
		v.null, *encoded = true, append(*encoded, "_\r\n"...)
	case strings.Contains("$*", string(v.kind)) && random.IntN(5) == 0:
		v.null, *encoded = true, fmt.Appendf(*encoded, "%c-1\r\n", v.kind)
	case strings.Contains("$!=", string(v.kind)):
		v.text = strings.Repeat("*1\r\n$", random.IntN(4)*random.IntN(4))
		if random.IntN(50) == 0 {
			v.text = strings.Repeat("x", bufferSize+random.IntN(5)-2)
		}
		*encoded = fmt.Appendf(*encoded, "%c%d\r\n%s\r\n", v.kind, len(v.text), v.text)
	case strings.Contains("*~>%", string(v.kind)):
		size := random.IntN(4)
		*encoded = fmt.Appendf(*encoded, "%c%d\r\n", v.kind, size)
		if v.kind == '%' {
			size *= 2
		}
		for range size {
			v.items = append(v.items, randomValue(random, depth+1, encoded))
		}
	default:
		v.text = fmt.Sprint(random.IntN(1000))
		*encoded = fmt.Appendf(*encoded, "%c%s\r\n", v.kind, v.text)
	}
	return v
}

// However a stream is split into reads, the decoder returns each value with exactly its own bytes.
func TestDecoder(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		var values []value
		encodings := make([][]byte, 10)
		for i := range encodings {
			values = append(values, randomValue(random, 0, &encodings[i]))
		}
		split := []func(io.Reader) io.Reader{iotest.OneByteReader, iotest.HalfReader, iotest.DataErrReader}[seed%3]
		d := newDecoder(split(bytes.NewReader(bytes.Join(encodings, nil))))
		for i, want := range values {
			if got, err := d.next(); err != nil || !reflect.DeepEqual(got, want) || !bytes.Equal(d.raw.Bytes(), encodings[i]) {
				t.Fatalf("seed %d: got %.200v and error %v for %.200q", seed, got, err, encodings[i])
			}
			if got := appendValue(nil, want); !bytes.Equal(got, encodings[i]) {
				t.Fatalf("seed %d: %.200q is encoded as %.200q", seed, encodings[i], got)
			}
		}
	}
}

// A proxy can forward a damaged stream unchanged, because the decoder keeps every byte that it consumes.
func TestDecoderLosesNoBytes(t *testing.T) {
	for seed := range uint64(2000) {
		random := rand.New(rand.NewPCG(seed, 1))
		var stream, forwarded []byte
		for range 3 {
			randomValue(random, 0, &stream)
		}
		stream[random.IntN(len(stream))] = "\r\n*$-9x"[random.IntN(7)]
		d := newDecoder(bytes.NewReader(stream))
		for err := error(nil); err == nil; {
			_, err = d.next()
			forwarded = append(forwarded, d.raw.Bytes()...)
		}
		if rest, _ := io.ReadAll(d.in); !bytes.Equal(append(forwarded, rest...), stream) {
			t.Fatalf("seed %d: got %.200q and %.200q for %.200q", seed, forwarded, rest, stream)
		}
	}
	for _, stream := range []string{strings.Repeat("*1\r\n", 1000), "$99999999999\r\n", "+" + strings.Repeat("x", bufferSize)} {
		if _, err := newDecoder(strings.NewReader(stream)).next(); !errors.Is(err, errProtocol) {
			t.Errorf("%.20q: got %v", stream, err)
		}
	}
}
