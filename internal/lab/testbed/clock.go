package testbed

import (
	"context"
	_ "embed"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"time"
)

// clockSource is a C library that intercepts libc's calls for the time of day.
//
//go:embed clock/shift.c
var clockSource string

// Clock is one node's wall clock. It can be set while the node runs, and survives the node's restarts.
// It is safe for concurrent use.
type Clock struct {
	mu    sync.Mutex // guards the fields below
	file  *os.File   // read by the preloaded library; see clock/shift.c
	seq   uint64
	base  int64 // a reading of the real clock, in ns
	shown int64 // the node's time at base, in ns
	rate  float64
}

// BuildClocks compiles the library into dir, the parent of the servers' directories.
func BuildClocks(ctx context.Context, dir string) error {
	compiler, err := exec.LookPath("cc")
	if err != nil || runtime.GOOS != "linux" {
		return fmt.Errorf("%w: clock faults require Linux and a C compiler, one of which is %w", ErrUnsupported, ErrMissing)
	}
	cmd := exec.CommandContext(ctx, compiler, "-O2", "-shared", "-fPIC", "-o", filepath.Join(dir, "shift.so"), "-x", "c", "-")
	cmd.Stdin = strings.NewReader(clockSource)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("compile shift.c: %w: %s", err, lastLine(string(out)))
	}
	return nil
}

// NewClock returns a correct clock that is stored at path.
func NewClock(path string) (*Clock, error) {
	file, err := os.Create(path)
	if err != nil {
		return nil, err
	}
	c := &Clock{file: file, rate: 1}
	return c, c.Step(0)
}

// Env returns the variables that make a server read this clock. The library's path is relative to the
// server's directory, because LD_PRELOAD cannot contain spaces.
func (c *Clock) Env() []string {
	return []string{"LD_PRELOAD=../shift.so", "QUORUMLOCK_CLOCK=" + c.file.Name()}
}

// Step sets the clock forward, or back when by is negative.
func (c *Clock) Step(by time.Duration) error { return c.change(func() { c.shown += int64(by) }) }

// Rate makes the clock run at a multiple of the true rate from now on.
func (c *Clock) Rate(rate float64) error { return c.change(func() { c.rate = rate }) }

// change updates the clock's file. The file is a seqlock: readers wait while its first number is odd.
func (c *Clock) change(do func()) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	now := time.Now().UnixNano()
	c.shown += int64(float64(now-c.base) * c.rate)
	c.base = now
	do()
	c.seq += 2

	number := binary.NativeEndian.AppendUint64
	values := number(nil, uint64(c.base))
	values = number(values, uint64(c.shown))
	values = number(values, math.Float64bits(c.rate))
	_, err1 := c.file.WriteAt(number(nil, c.seq-1), 0)
	_, err2 := c.file.WriteAt(values, 8)
	_, err3 := c.file.WriteAt(number(nil, c.seq), 0)
	return errors.Join(err1, err2, err3)
}
