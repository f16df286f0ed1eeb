package tap

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"strconv"
)

// This file reads and writes the Redis protocol, in both RESP2 and RESP3.

// value is one element of the protocol.
type value struct {
	kind  byte // the type prefix, such as '$' or '*'
	null  bool
	text  string  // set for a scalar
	items []value // set for an aggregate
}

func (v value) isError() bool { return v.kind == '-' || v.kind == '!' }

// integer returns the value of an integer, and 0 for any other type.
func (v value) integer() (n int64) {
	if v.kind == ':' {
		n, _ = strconv.ParseInt(v.text, 10, 64) // 0 if it is malformed
	}
	return n
}

func integerValue(n int64) value { return value{kind: ':', text: strconv.FormatInt(n, 10)} }

// strings returns the text of each item of an aggregate.
func (v value) strings() []string {
	texts := make([]string, len(v.items))
	for i, item := range v.items {
		texts[i] = item.text
	}
	return texts
}

var errProtocol = errors.New("not the Redis protocol")

const (
	bufferSize = 64 << 10 // also the longest line
	maxDepth   = 32
)

// decoder reads values from a stream. It keeps their encoded form, so that a proxy can forward them
// unchanged.
type decoder struct {
	in  *bufio.Reader
	raw bytes.Buffer // what the latest call of next consumed, even if it failed
}

func newDecoder(r io.Reader) *decoder { return &decoder{in: bufio.NewReaderSize(r, bufferSize)} }

// next reads one value. It returns errProtocol if the stream is malformed.
func (d *decoder) next() (value, error) {
	d.raw.Reset()
	if d.raw.Cap() > 16*bufferSize {
		d.raw = bytes.Buffer{}
	}
	return d.read(0)
}

func (d *decoder) read(depth int) (v value, err error) {
	line, err := d.in.ReadSlice('\n')
	d.raw.Write(line)
	if err != nil && err != bufio.ErrBufferFull {
		return v, err
	}
	line, terminated := bytes.CutSuffix(line, []byte("\r\n"))
	if !terminated || len(line) == 0 || depth > maxDepth {
		return v, errProtocol
	}

	v.kind = line[0]
	switch v.kind {
	case '+', '-', ':', ',', '#', '(', '_': // The line is the whole value.
		v.text = string(line[1:])
		v.null = v.kind == '_'
		return v, nil
	}

	size, err := strconv.ParseInt(string(line[1:]), 10, 32)
	if err != nil {
		return v, errProtocol
	}
	v.null = size < 0
	switch v.kind {
	case '$', '!', '=': // a string of size bytes
		if !v.null {
			v.text, err = d.readBulk(size)
		}
		return v, err
	case '*', '~', '>': // an array, a set or a push
	case '%': // a map of size pairs
		size *= 2
	default:
		return v, errProtocol
	}

	for range size {
		item, err := d.read(depth + 1)
		if err != nil {
			return v, err
		}
		v.items = append(v.items, item)
	}
	return v, nil
}

// readBulk reads a string and its line ending. It allocates memory only as the bytes arrive.
func (d *decoder) readBulk(size int64) (string, error) {
	start := d.raw.Len()
	for left := int(size) + 2; left > 0; {
		chunk, err := d.in.Peek(min(left, bufferSize))
		d.raw.Write(chunk)
		_, _ = d.in.Discard(len(chunk)) // cannot fail: the bytes are buffered
		if err != nil {
			return "", err
		}
		left -= len(chunk)
	}
	return string(d.raw.Bytes()[start : d.raw.Len()-2]), nil
}

// appendValue appends the encoding of a value.
func appendValue(b []byte, v value) []byte {
	switch {
	case v.null && v.kind != '_':
		return fmt.Appendf(b, "%c-1\r\n", v.kind)
	case v.kind == '$' || v.kind == '!' || v.kind == '=':
		return fmt.Appendf(b, "%c%d\r\n%s\r\n", v.kind, len(v.text), v.text)
	case v.kind == '*' || v.kind == '~' || v.kind == '>':
		b = fmt.Appendf(b, "%c%d\r\n", v.kind, len(v.items))
	case v.kind == '%':
		b = fmt.Appendf(b, "%%%d\r\n", len(v.items)/2)
	default:
		return fmt.Appendf(b, "%c%s\r\n", v.kind, v.text)
	}
	for _, item := range v.items {
		b = appendValue(b, item)
	}
	return b
}

// appendCommand appends the encoding of a command.
func appendCommand(b []byte, args ...string) []byte {
	b = fmt.Appendf(b, "*%d\r\n", len(args))
	for _, arg := range args {
		b = fmt.Appendf(b, "$%d\r\n%s\r\n", len(arg), arg)
	}
	return b
}
