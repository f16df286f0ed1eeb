package benchrun

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
)

func TestWatch(t *testing.T) {
	for want, percents := range map[int][]int{1: {100}, 3: {0, 94, 95}, 4: {100, 100, 50, 100}, 0: {100, 100, 0}} {
		second := -1
		got := watch(func(time.Time) int {
			second++
			return percents[min(second, len(percents)-1)]
		}, 3*time.Second)
		if got.Seconds != want {
			t.Errorf("health %v: recovered after %d s, want %d", percents, got.Seconds, want)
		}
	}
}

type freeLease struct{}

func (freeLease) Unlock(context.Context) error { return nil }

// Calls that succeed late, and those that a blocked process skips, count as failures.
func TestBlockedCallersAreUnhealthy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		unblocked := time.Now().Add(8 * time.Second)
		fleet := make([]Lock, 300)
		for i := range fleet {
			fleet[i] = func(context.Context, string) (load.Lease, error) {
				time.Sleep(time.Until(unblocked))
				return freeLease{}, nil
			}
		}
		task := Task{FleetSpec: FleetSpec{Period: 3 * time.Second}}
		if got := watch(task.startCallers(ctx, fleet), task.Period); got.Seconds != 9 {
			t.Errorf("got %+v, want a recovery in the 9th second", got)
		}
		cancel()
		time.Sleep(task.Period)
	})
}
