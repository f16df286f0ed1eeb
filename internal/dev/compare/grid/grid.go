package grid

import (
	"fmt"
	"hash/fnv"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/quorumlock/quorumlock/internal/dev/chance"
	"github.com/quorumlock/quorumlock/redlock"
)

// cell is one scenario.
type cell struct {
	operation operation
	event     event
	timing    timing
	setup     setup
}

func (c cell) String() string {
	return strings.Join([]string{c.operation.name, c.event.name, string(c.timing), c.setup.name}, " / ")
}

// rotation thins out the grid. In most setups, each pair of event and timing meets
// every rotation-th operation, starting with a different one each time.
const rotation = 5

func cells(full bool) []cell {
	return slices.Concat(
		combine(setups, operations, full), combine(portedSetups, portedOperations, full),
		workloadCells(), busyCells(), overlapCells(), fleetCells(), turnCells(), tunnelCells(), guessCells())
}

// combine returns the cells in which the given setups and operations meet each event and timing.
func combine(setups []setup, operations []operation, full bool) (all []cell) {
	for s, setup := range setups {
		for e, event := range events {
			// No ported setup with several nodes meets everything, so each meets the events that need them.
			isEssential := setup.meetsAll || (hasExpiry(setup) && (event.name == "nothing" || event.fits != nil))

			for t, timing := range timings {
				for o, operation := range operations {
					c := cell{operation, event, timing, setup}
					isChosen := (isEssential || (s+e+t+o)%rotation == 0) && !c.isRedundant()
					if c.isPossible() && (full || isChosen) {
						all = append(all, c)
					}
				}
			}
		}
	}
	return all
}

// isRedundant reports whether other cells take the same paths through the library. A short packet loss
// looks like a hang, and a long one like a dead path. A lease from TryLock is like one from Lock.
func (c cell) isRedundant() bool {
	return c.event.name == "packet loss for 300ms" || c.event.name == "packet loss for 40s" ||
		(c.operation.name == "TryLock" && c.timing != beforeCall)
}

func (c cell) isPossible() bool {
	switch {
	case c.event.fits != nil && !c.event.fits(c.setup):
		return false
	case c.setup.cfg.Mode == redlock.Plain && !c.operation.plain:
		return false
	case c.operation.timings != nil && !slices.Contains(c.operation.timings, c.timing):
		return false
	case c.timing == beforeCall:
		return c.setup.slowRTT == 0 // The link slows down only during the work.
	}
	return true
}

// sample runs a cell once. With the replay overlay, the same number always gives the same result.
func (c cell) sample(t *testing.T, library Library, number int) (played *scene) {
	hash := fnv.New64()
	fmt.Fprint(hash, c, number)
	if c.operation.inRealTime {
		return c.play(t, library, hash.Sum64())
	}

	defer chance.Fix(t, hash.Sum64())()
	synctest.Test(t, func(t *testing.T) { played = c.play(t, library, hash.Sum64()) })
	return played
}
