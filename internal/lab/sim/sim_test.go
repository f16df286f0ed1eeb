// Package sim tests the whole library in fake time, on Redis nodes in memory that run the real
// scripts, with faults. A seed draws the nodes, the settings, the calls and the faults of one
// world. internal/lab/history judges what the clients saw.
//
// With make sim, the seed also fixes the order of goroutines, so that a failure comes again: see
// package replay. With go test alone, a rare failure may need a few repetitions.
//
// procedure_test.go has the operator's procedures. longkey_test.go uses tickets and finished jobs, and
// ledger_test.go checks what is promised for them. calls_test.go checks how long calls block, and that
// their results are true.
package sim

import (
	"flag"
	"log/slog"
	"math/rand/v2"
	"os"
	"runtime"
	"runtime/debug"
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
	if testing.Short() {
		*seeds = 1
	}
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

// The kinds of worlds.
var (
	storms = kind{"Sim", func(t *testing.T, seed uint64) *world {
		w := newWorld(t, seed)
		w.run()
		return w
	}}
	operations = kind{"Procedures", func(t *testing.T, seed uint64) *world {
		s := newSite(t, seed)
		s.run()
		return s.world
	}}
	elections = kind{"Terms", func(t *testing.T, seed uint64) *world {
		w := newWorld(t, seed)
		w.elects = !w.plain
		w.spreads = false
		w.run()
		return w
	}}
)

// The library keeps its promises whatever happens to nodes, network and clocks, within the
// assumptions of the protocol.
func TestSim(t *testing.T) {
	var total tally
	began := time.Now()
	for s := *seed; s < *seed+uint64(*seeds); s++ {
		storms.check(t, s, &total)
	}
	took := time.Since(began)
	t.Logf("%d worlds from seed %d, %.1f simulated hours in %v: %d locks, %d readers beside others, %d new owners by Spread, %d refusals, %d lost leases, %d faults, %d promotions, %d leases ended by force, %d changes of the nodes, %d promises broken; history %s",
		*seeds, *seed, total.simulated.Hours(), took.Round(time.Second/10), total.locks, total.readers, total.moved, total.refusals, total.lost, total.faults, total.promotions, total.forced, total.changes, len(total.problems), total.digest)
	for what, n := range map[string]int{"locks": total.locks, "refusals": total.refusals, "lost leases": total.lost, "faults": total.faults, "forced": total.forced, "changes": total.changes, "tickets that worked after a failure": total.retried} {
		if n == 0 && *seeds > 3 && !t.Failed() {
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
		operations.check(t, n, &total)
	}
	t.Logf("%d worlds from seed %d, %.1f simulated hours in %v: %d locks, %d tickets and jobs, %d of them lost in doubt, %d tickets delivered twice, %d late requests, %d faults, %d changes of the list, %d promises broken; history %s",
		*seeds, *seed, total.simulated.Hours(), time.Since(began).Round(time.Second/10), total.locks, total.longKeys, total.doubts, total.twice, total.late, total.faults, total.changes, len(total.problems), total.digest)
	for _, seen := range []struct {
		what          string
		count, worlds int // in so many worlds, there must be one
	}{
		{"locks", total.locks, 1}, {"faults", total.faults, 1},
		{"tickets and jobs", total.longKeys, 4}, {"changes", total.changes, 4},
		{"late requests", total.late, 50}, {"tickets delivered twice", total.twice, 50},
	} {
		if seen.count == 0 && *seeds >= seen.worlds && !t.Failed() {
			t.Errorf("no %s in %d worlds: the test shows too little", seen.what, *seeds)
		}
	}
}

// tally is what happened in a world, or in all of them.
type tally struct {
	simulated                                                       time.Duration
	locks, refusals, lost, faults, forced, changes, terms, longKeys int
	retried                                                         int // tickets that worked after a failure
	readers                                                         int // that held a key beside one of another process
	moved                                                           int // keys of Spread that got another owner
	late                                                            int // requests of operators that have arrived late
	twice                                                           int // tickets that two workers have received
	doubts                                                          int // tickets that have failed because a repair was in doubt
	promotions                                                      int // of replicas
	problems                                                        []string
	digest                                                          string // of the histories of all worlds that were added
}

func (t *tally) add(o *tally) {
	t.simulated += o.simulated
	t.locks += o.locks
	t.refusals += o.refusals
	t.lost += o.lost
	t.faults += o.faults
	t.late += o.late
	t.promotions += o.promotions
	t.twice += o.twice
	t.doubts += o.doubts
	t.terms += o.terms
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
	if testing.Short() {
		t.Skip("simulates much work")
	}
	var total tally
	for s := *seed; total.terms < *terms && !t.Failed(); s++ {
		elections.check(t, s, &total)
	}
	t.Logf("%d terms; history %s", total.terms, total.digest)
}
