package benchrun

import (
	"context"
	"errors"
	"go/build"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
)

// slowLease takes a millisecond to unlock, and then returns err.
type slowLease struct{ err error }

func (l slowLease) Unlock(context.Context) error {
	time.Sleep(time.Millisecond)
	return l.err
}

// The figures match their descriptions on the page. Two workers hold each lock for 10 ms, in a run of 1
// s.
func TestFigures(t *testing.T) {
	slow := func(lease load.Lease) Lock {
		return func(context.Context, string) (load.Lease, error) {
			time.Sleep(19 * time.Millisecond)
			return lease, nil
		}
	}
	hung := func(ctx context.Context, _ string) (load.Lease, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	for name, row := range map[string]struct {
		lock       Lock
		want       Figures
		firstError string
	}{
		"works": {slow(slowLease{}), Figures{"locks/s": 66, "p50 ms": 20, "failed %": 0}, ""},
		"fails": {slow(slowLease{errors.New("lost")}), Figures{"locks/s": 0, "p50 ms": 20, "failed %": 100}, "lost"},
		"hangs": {hung, Figures{"locks/s": 0, "p50 ms": 1000, "failed %": 0}, ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			got := Task{Workers: 2, Hold: 10 * time.Millisecond}.drive(t.Context(), row.lock, time.Second, "k")
			for figure, want := range row.want {
				if value := got.Figures()[figure]; value != want {
					t.Errorf("a client that %s: got %v %s, want %v", name, value, figure, want)
				}
			}
			if got.FirstError != row.firstError {
				t.Errorf("a client that %s: got the error %q", name, got.FirstError)
			}
		})
	}
}

// A pause counts as neither waiting nor holding. A call that never acquires its lock counts as waiting
// until the run ends.
func TestWaitAndHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		task := Task{Workers: 1, Hold: 10 * time.Millisecond, Pause: 70 * time.Millisecond}
		got := task.drive(t.Context(), func(context.Context, string) (load.Lease, error) {
			time.Sleep(19 * time.Millisecond)
			return slowLease{}, nil
		}, time.Second, "k")
		if got.Locks != 10 || got.LongestWait != 19*time.Millisecond || got.LongestHold != task.Hold {
			t.Errorf("got %+v", got)
		}
		got = task.drive(t.Context(), func(ctx context.Context, _ string) (load.Lease, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}, time.Second, "k")
		if got.LongestWait != time.Second {
			t.Errorf("without a lock: got %+v", got)
		}
	})
}

// The last release may have different internal packages, so this package must not import them.
func TestImports(t *testing.T) {
	p, err := build.ImportDir(".", 0)
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range p.Imports {
		own, ok := strings.CutPrefix(path, "github.com/quorumlock/quorumlock/")
		if ok && own != "redlock" && own != "internal/lab/bench/load" {
			t.Errorf("got an import of %s", path)
		}
	}
}
