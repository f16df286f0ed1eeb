// Package sim tests the whole library in fake time, on Redis nodes in memory that run the real
// scripts, with faults. A seed draws the nodes, the settings, the calls and the faults of one
// world. internal/history judges what the clients saw.
//
// A seed does not fix the order of goroutines that run at the same moment, so a rare failure may
// need a few repetitions.
package sim

import (
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"runtime"
	"runtime/debug"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9/logging"

	"github.com/quorumlock/quorumlock/internal/inherited"
)

var (
	seed  = flag.Uint64("seed", 1, "first seed; 0 draws one")
	seeds = flag.Int("seeds", 6, "number of worlds, each with the next seed")
)

func TestMain(m *testing.M) {
	inherited.Reset()
	flag.Parse()
	if *seed == 0 {
		*seed = rand.Uint64N(1 << 32)
	}
	logging.Disable() // go-redis reports every refused connection on stderr
	slog.SetDefault(slog.New(slog.DiscardHandler))
	runtime.GOMAXPROCS(1) // a bubble has little to do at once: more cores cost more
	debug.SetGCPercent(800)
	os.Exit(m.Run())
}

// inBubble runs one world in fake time. go-redis keeps the timers of callers that wait for a
// connection in a sync.Pool, and a timer of another bubble ends the process: so it empties that.
func inBubble(t *testing.T, world func(*testing.T)) {
	synctest.Test(t, world)
	runtime.GC()
	runtime.GC() // what the first one has moved out of pools
}

// The library keeps its promises whatever happens to nodes, network and clocks, within the
// assumptions of the protocol.
func TestSim(t *testing.T) {
	var total tally
	began := time.Now()
	for s := *seed; s < *seed+uint64(*seeds); s++ {
		t.Run(fmt.Sprint("seed ", s), func(t *testing.T) {
			var w *world
			inBubble(t, func(t *testing.T) {
				w = newWorld(t, s)
				w.run()
			})
			total.add(&w.tally)
			for _, problem := range w.tally.problems {
				t.Error(problem)
			}
			if t.Failed() {
				t.Logf("again: go test ./internal/sim -run TestSim -seeds 1 -seed %d", s)
			}
		})
		if t.Failed() {
			break
		}
	}
	took := time.Since(began)
	t.Logf("%d worlds from seed %d, %.1f simulated hours in %v: %d locks, %d readers beside others, %d new owners by Spread, %d refusals, %d lost leases, %d faults, %d leases ended by force, %d changes of the nodes, %d promises broken",
		*seeds, *seed, total.simulated.Hours(), took.Round(time.Second/10), total.locks, total.readers, total.moved, total.refusals, total.lost, total.faults, total.forced, total.changes, len(total.problems))
	for what, n := range map[string]int{"locks": total.locks, "refusals": total.refusals, "lost leases": total.lost, "faults": total.faults, "forced": total.forced, "changes": total.changes, "tickets that worked after a failure": total.retried} {
		if n == 0 && !t.Failed() {
			t.Errorf("%d %s in %d worlds: the test shows too little", n, what, *seeds)
		}
	}
}

// The library keeps its promises while an operator goes through the procedures of
// docs/operations.md in any order, each of which is followed by a fault that it allows.
func TestProcedures(t *testing.T) {
	var total tally
	began := time.Now()
	for n := *seed; n < *seed+uint64(*seeds); n++ {
		t.Run(fmt.Sprint("seed ", n), func(t *testing.T) {
			var s *site
			inBubble(t, func(t *testing.T) {
				s = newSite(t, n)
				s.run()
			})
			total.add(&s.tally)
			for _, problem := range s.tally.problems {
				t.Error(problem)
			}
			if t.Failed() {
				t.Logf("what has happened:\n%s", strings.Join(s.steps, "\n"))
				t.Logf("again: go test ./internal/sim -run TestProcedures -seeds 1 -seed %d", n)
			}
		})
	}
	t.Logf("%d worlds from seed %d, %.1f simulated hours in %v: %d locks, %d tickets and jobs, %d faults, %d changes of the list, %d promises broken",
		*seeds, *seed, total.simulated.Hours(), time.Since(began).Round(time.Second/10), total.locks, total.longKeys, total.faults, total.changes, len(total.problems))
	if total.locks == 0 || total.faults == 0 || *seeds > 3 && (total.longKeys == 0 || total.changes == 0) {
		t.Error("the test shows too little")
	}
}

// tally is what happened in a world, or in all of them.
type tally struct {
	simulated                                                       time.Duration
	locks, refusals, lost, faults, forced, changes, terms, longKeys int
	retried                                                         int // tickets that worked after a failure
	readers                                                         int // that held a key beside one of another process
	moved                                                           int // keys of Spread that got another owner
	problems                                                        []string
}

func (t *tally) add(o *tally) {
	t.simulated += o.simulated
	t.locks += o.locks
	t.refusals += o.refusals
	t.lost += o.lost
	t.faults += o.faults
	t.forced += o.forced
	t.changes += o.changes
	t.retried += o.retried
	t.moved += o.moved
	t.readers += o.readers
	t.longKeys += o.longKeys
	t.problems = append(t.problems, o.problems...)
}

var terms = flag.Int("terms", 200, "how many terms TestTerms has")

// Terms rise, and two leaders never lead at the same time, when all clients want to lead. Leaders
// resign, or lose their lease and go on until their context ends.
func TestTerms(t *testing.T) {
	led := 0
	for s := *seed; led < *terms && !t.Failed(); s++ {
		inBubble(t, func(t *testing.T) {
			w := newWorld(t, s)
			w.elects = !w.plain
			w.spreads = false
			w.run()
			led += w.tally.terms
			for _, problem := range w.tally.problems {
				t.Errorf("seed %d: %s", s, problem)
			}
		})
	}
	t.Logf("%d terms", led)
}
