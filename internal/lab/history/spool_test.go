package history

import (
	"bytes"
	"errors"
	"math"
	"math/rand"
	"reflect"
	"slices"
	"testing"
	"testing/quick"
	"time"
)

// memoryFile is a File on a disk with limited space.
type memoryFile struct {
	data  []byte
	space int
}

var errNoSpace = errors.New("no space")

func (f *memoryFile) ReadAt(p []byte, at int64) (int, error) {
	return bytes.NewReader(f.data).ReadAt(p, at)
}

func (f *memoryFile) WriteAt(p []byte, at int64) (int, error) {
	n := min(len(p), f.space-int(at))
	f.data = append(f.data[:at], p[:n]...)
	if n < len(p) {
		return n, errNoSpace
	}
	return n, nil
}

// moveToFile adds h's attempts and releases again, this time with a file.
func moveToFile(h *History, batchSize, space int) *memoryFile {
	attempts, releases := h.Attempts, h.Releases
	h.Attempts, h.Releases = nil, nil

	file := &memoryFile{space: space}
	h.SpoolTo(file)
	h.spool.batchSize = batchSize
	for _, a := range attempts {
		h.Add(a)
	}
	for _, call := range releases {
		h.AddRelease(call)
	}
	return file
}

// The merge is a stable sort that preserves every field, however late attempts arrive and whenever the disk fills.
func TestMerge(t *testing.T) {
	for seed := range int64(100) {
		random := rand.New(rand.NewSource(seed))
		h := new(History)
		for i := range random.Intn(60) {
			value, _ := quick.Value(reflect.TypeFor[Attempt](), random)
			a := value.Interface().(Attempt)
			a.Returned = time.Duration(i/3 - random.Intn(1+int(seed%20)))
			h.Add(a)
		}
		want := slices.SortedStableFunc(slices.Values(h.Attempts), byReturn)

		batchSize := 1 + random.Intn(10)
		moveToFile(h, batchSize, random.Intn(300_000))
		if got := slices.Collect(h.All()); !reflect.DeepEqual(got, want) || h.Len() != len(want) {
			t.Errorf("seed %d: the %d attempts differ from the %d that were added", seed, len(got), len(want))
		}
		if h.Err() == nil && len(h.Attempts) >= batchSize {
			t.Errorf("seed %d: %d attempts stayed in memory", seed, len(h.Attempts))
		}
	}
}

func TestReleasesLeaveMemory(t *testing.T) {
	h := good()
	h.Timeout = 10 * ms
	for took := range time.Duration(50) {
		h.AddRelease(Release{Op: "Do", Keys: []string{"a"}, TTL: second, Trusted: second, Returned: took * ms})
	}
	want := h.Check()

	moveToFile(h, 4, math.MaxInt)
	if got := h.Check(); got.Outcome != Fail || !reflect.DeepEqual(got, want) || len(h.Releases) >= 4 {
		t.Errorf("with %d releases in memory, got %+v, want %+v", len(h.Releases), got, want)
	}
}

// A problem with the file is neither a pass nor the lock's fault.
func TestFileErrorsAreInconclusive(t *testing.T) {
	for name, c := range map[string]struct {
		space int
		harm  func(*memoryFile)
	}{
		"full":      {200, func(*memoryFile) {}},
		"truncated": {math.MaxInt, func(f *memoryFile) { f.data = f.data[:200] }},
		"corrupt":   {math.MaxInt, func(f *memoryFile) { clear(f.data[200:]) }},
	} {
		h := good()
		c.harm(moveToFile(h, 2, c.space))
		if v := h.Check(); v.Outcome != Unknown || len(v.Why) != 1 || h.Err() == nil {
			t.Errorf("%s: got %+v, %v", name, v, h.Err())
		}
	}
}
