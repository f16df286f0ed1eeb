package runner

import (
	"errors"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

// A watchdog that was delayed must learn of a renewal before it terminates the command.
func TestLateWatchdogReadsAPendingOrder(t *testing.T) {
	read, write, err := os.Pipe()
	testutil.Must(t, err)
	defer read.Close()
	defer write.Close()
	g := &guard{orders: read}
	passed := time.Now().Add(-time.Second)

	renewal := order{Ask: machineNow().add(time.Minute)}
	(&watchdog{orders: write}).send(renewal)
	if got, err := g.readOrder(passed); err != nil || got != renewal {
		t.Errorf("got %+v and %v, want the renewal", got, err)
	}
	if _, err := g.readOrder(passed); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("without an order, got %v, want a timeout", err)
	}
}

// When redlock's pipe closes, the first signal waits until redlock is gone, but not past its own deadline.
func TestWatchdogWaitsForItsAdoption(t *testing.T) {
	for name, test := range map[string]struct {
		parent    int
		ask, want time.Duration
	}{
		"adopted":           {-1, time.Minute, 0},
		"not adopted":       {os.Getppid(), time.Minute, killTime},
		"the signal is due": {os.Getppid(), killTime / 2, killTime / 2},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			state := &orderState{latest: order{Ask: machineNow().add(test.ask)}}
			state.latest.Ask.Boot += int64(time.Hour) // Only the wall clock is fake.

			(&guard{parent: test.parent, label: runLabel, request: syscall.SIGKILL}).parentExited(state)
			if got := time.Unix(0, state.latest.Ask.Wall).Sub(began); got != test.want {
				t.Errorf("%s: the signal was due after %v, want %v", name, got, test.want)
			}
		})
	}
}
