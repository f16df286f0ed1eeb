package runner

import (
	"errors"
	"os"
	"testing"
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
