// Package sim tests the whole library in fake time, with fault injection, on in-memory Redis nodes
// that run the real scripts. A seed determines a simulation's nodes, settings, calls and faults.
// Package internal/lab/history checks what the clients observed.
//
// With make sim, the seed also determines goroutine scheduling, so failures are reproducible; see
// package replay. With plain go test, a rare failure may take a few runs to reproduce.
//
// Each file begins with the name of the test that owns it: sim, holders, calls, expiries, races, procedures,
// failovers or mutants. The harness files contain what several of them share.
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

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/testutil/inherited"
)

var (
	seed  = flag.Uint64("seed", 1, "first seed; 0 draws one")
	seeds = flag.Int("seeds", 6, "number of simulations, each with the next seed")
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
	runtime.GOMAXPROCS(1) // a bubble has little parallelism, so more cores only add overhead
	debug.SetGCPercent(800)
	os.Exit(m.Run())
}

// inBubble runs one simulation in fake time.
func inBubble(t *testing.T, simulation func(*testing.T)) {
	synctest.Test(t, simulation)
	testutil.ClearPools()
}

// The kinds of simulations.
var (
	storms = kind{"Sim", func(t *testing.T, seed uint64) *simulation {
		w := newSimulation(t, seed)
		w.run()
		return w
	}}
	operations = kind{"Procedures", func(t *testing.T, seed uint64) *simulation {
		s := newSite(t, seed)
		s.run()
		return s.simulation
	}}
	elections = kind{"Terms", func(t *testing.T, seed uint64) *simulation {
		w := newSimulation(t, seed)
		w.elects = !w.plain
		w.spreads = false
		w.run()
		return w
	}}
)

// The library's guarantees hold under any node, network and clock faults that are within the
// protocol's assumptions.
func TestSim(t *testing.T) {
	var total tally
	began := time.Now()
	for s := *seed; s < *seed+uint64(*seeds); s++ {
		storms.check(t, s, &total)
	}
	took := time.Since(began)
	t.Logf("%d simulations from seed %d, %.1f simulated hours in %v: %d locks, %d readers beside others, %d new owners by Spread, %d refusals, %d lost leases, %d faults, %d promotions, %d repointed addresses, %d leases ended by force, %d changes of the nodes, %d promises broken; history %s",
		*seeds, *seed, total.simulated.Hours(), took.Round(time.Second/10), total.locks, total.readers, total.moved, total.refusals, total.lost,
		total.faults, total.promotions, total.repointed, total.forced, total.changes, len(total.problems), total.digest)
	total.checkEarlyWrites(t)
	total.reportExcuses(t, *seeds)
	for what, n := range map[string]int{"locks": total.locks, "refusals": total.refusals, "lost leases": total.lost, "faults": total.faults,
		"forced": total.forced, "changes": total.changes, "tickets that worked after a failure": total.retried} {
		if n == 0 && *seeds > 3 && !t.Failed() {
			t.Errorf("%d %s in %d simulations: the test shows too little", n, what, *seeds)
		}
	}
}

// The library's guarantees hold while an operator runs the procedures in docs/operations.md in any
// order, each followed by a fault that it is meant to tolerate.
func TestProcedures(t *testing.T) {
	var total tally
	began := time.Now()
	for n := *seed; n < *seed+uint64(*seeds); n++ {
		operations.check(t, n, &total)
	}
	t.Logf("%d simulations from seed %d, %.1f simulated hours in %v: %d locks, %d tickets and jobs, %d of them lost in doubt, %d tickets delivered twice, %d late requests, %d faults, %d changes of the list, %d promises broken; history %s",
		*seeds, *seed, total.simulated.Hours(), time.Since(began).Round(time.Second/10), total.locks, total.longKeys,
		total.doubts, total.twice, total.late, total.faults, total.changes, len(total.problems), total.digest)
	for _, seen := range []struct {
		what               string
		count, simulations int // count must be nonzero after this many simulations
	}{
		{"locks", total.locks, 1}, {"faults", total.faults, 1},
		{"tickets and jobs", total.longKeys, 4}, {"changes", total.changes, 4},
		{"late requests", total.late, 50}, {"tickets delivered twice", total.twice, 50},
	} {
		if seen.count == 0 && *seeds >= seen.simulations && !t.Failed() {
			t.Errorf("no %s in %d simulations: the test shows too little", seen.what, *seeds)
		}
	}
}

// tally counts the events in one or more simulations.
type tally struct {
	simulated                                                       time.Duration
	locks, refusals, lost, faults, forced, changes, terms, longKeys int
	retried                                                         int // tickets that worked after a failure
	readers                                                         int // readers that shared a key with a reader in another process
	moved                                                           int // Spread keys that changed owners
	late                                                            int // delayed operator requests that were delivered
	twice                                                           int // tickets that were delivered to two workers
	doubts                                                          int // tickets that failed because a repair found them in doubt
	promotions                                                      int // replica promotions
	repointed                                                       int // times that an address was made to lead to another server
	earlyFenced, earlyPlain                                         earlyTally
	problems                                                        []string
	excuses                                                         []string // for each run that was excused, the first check that was waived
	digest                                                          string   // hash of the histories of all simulations in the tally
}

func (t *tally) add(o *tally) {
	t.simulated += o.simulated
	t.locks += o.locks
	t.refusals += o.refusals
	t.lost += o.lost
	t.faults += o.faults
	t.late += o.late
	t.promotions += o.promotions
	t.repointed += o.repointed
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
	t.excuses = append(t.excuses, o.excuses...)
}

var terms = flag.Int("terms", 200, "how many terms TestTerms has")

// When all clients campaign, terms increase and there are never two leaders at once. A leader either
// resigns, or loses its lease and keeps running until its context is canceled.
func TestTerms(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates much work")
	}
	var total tally
	runs := 0
	for ; total.terms < *terms && !t.Failed(); runs++ {
		elections.check(t, *seed+uint64(runs), &total)
	}
	total.reportExcuses(t, runs)
	t.Logf("%d terms; history %s", total.terms, total.digest)
}
