package sim

import (
	"cmp"
	"crypto/sha256"
	"flag"
	"fmt"
	"iter"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/dev/chance"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/memory"
)

// This file helps debug failures. It replays a simulation and prints what happened in it.

var (
	order  = flag.Uint64("order", 0, "another number gives the same simulations another order of goroutines")
	traced = flag.String("key", "", "print what happens to this key in each simulation")
)

// replayed is like inBubble, for the simulation with the given seed. With package replay's overlay,
// the seed also controls all of the Go runtime's nondeterminism.
func replayed(t *testing.T, seed uint64, simulation func(*testing.T)) {
	defer chance.Fix(t, seed^*order<<40)()
	inBubble(t, simulation)
}

// A seed always produces the same history, even after other simulations have run. make sim runs this
// test in a process of its own, because only a process's first simulation finds the caches empty.
func TestReplay(t *testing.T) {
	if !chance.Exact {
		t.Skip("needs the overlay of package replay, which make sim has")
	}
	for _, kind := range []kind{storms, operations, services, races, calls, expiries} {
		first, other := kind.run(t, *seed).digest(), kind.run(t, *seed+1).digest()
		if again := kind.run(t, *seed).digest(); again != first || other == first {
			t.Errorf("%s: seed %d gave the histories %s and %s, and the next seed %s", kind.name, *seed, first, again, other)
		}
	}

	t.Run("coroutine", testPreemptedCoroutine)
}

// The runtime may preempt either side of iter.Pull, which switches goroutines without the scheduler. That
// side must resume before any other goroutine of the simulation runs.
func testPreemptedCoroutine(t *testing.T) {
	// There is only one core, so a goroutine outside the bubble can set a flag only after a preemption.
	flags := make(chan *atomic.Bool, 1)
	var outside sync.WaitGroup
	outside.Go(func() {
		for isSet := range flags {
			isSet.Store(true)
		}
	})
	defer outside.Wait()
	defer close(flags)

	spinUntilPreempted := func() {
		var isSet atomic.Bool
		flags <- &isSet
		for !isSet.Load() {
		}
	}

	replayed(t, *seed, func(t *testing.T) {
		var hasOtherRun atomic.Bool
		go hasOtherRun.Store(true)

		next, stop := iter.Pull(func(yield func(struct{}) bool) {
			spinUntilPreempted()
			yield(struct{}{})
		})
		next()
		spinUntilPreempted()
		stop()
		spinUntilPreempted()

		if hasOtherRun.Load() {
			t.Error("another goroutine ran after a preemption, so the history depends on real time")
		}
	})
}

// digest returns a hash of everything that a simulation's clients observed: times, owners, fencing
// tokens and errors.
func (w *simulation) digest() string { return hash(w.history.Attempts, w.steps, w.tally) }

func hash(values ...any) string {
	return fmt.Sprintf("%.8x", sha256.Sum256(fmt.Append(nil, values...)))
}

// event is an entry in a simulation's event log.
type event struct {
	at   time.Duration
	text string
}

func (e event) String() string { return fmt.Sprintf("%.4fs: %s", e.at.Seconds(), e.text) }

// writes records the nodes' writes to the key selected by the -key flag. It has its own mutex,
// because nodes update it while a script is running.
type writes struct {
	mu     sync.Mutex
	events []event
}

// newNode creates the server with the given index. It is closed when the test finishes.
func (w *simulation) newNode(i int) *memory.Node {
	n := memory.New(fmt.Sprintf("10.0.0.%d:6379", i+1))
	w.t.Cleanup(n.Close)
	var last atomic.Pointer[identity]
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		w.traceCommand(i, cmd, args)
		w.checkExpiryCommand(n, cmd, args)
		if strings.HasPrefix(cmd, "EVAL") && w.hostNames != nil {
			w.checkIdentity(n, &last)
		}
		return n.Answer(c, cmd, args...)
	})
	return n
}

// traceCommand records a command of the server with the given index, if it changes the traced key.
func (w *simulation) traceCommand(i int, cmd string, args []string) {
	if *traced == "" {
		return
	}

	// The names of a key's wait queue and reader set end with the key, as do notifications about it.
	isTraced := func(arg string) bool {
		return arg == *traced || strings.HasSuffix(arg, ":"+*traced) || strings.HasSuffix(arg, " "+*traced)
	}
	if (memory.Writes(cmd) || cmd == "PUBLISH") && slices.ContainsFunc(args, isTraced) {
		w.writes.mu.Lock()
		defer w.writes.mu.Unlock()
		w.writes.events = append(w.writes.events, event{w.now(), fmt.Sprint("node ", i+1, ": ", cmd, " ", strings.Join(args, " "))})
	}
}

// story returns a finished simulation's event log in order, one event per line. With the -key flag,
// it also includes the calls for that key and the nodes' writes to it.
func (w *simulation) story() string {
	events := slices.Clone(w.writes.events)
	for _, a := range w.history.Attempts {
		if slices.Contains(a.Keys, *traced) {
			events = append(events, eventsOf(a)...)
		}
	}
	events = append(events, w.steps...)
	slices.SortStableFunc(events, func(a, b event) int { return cmp.Compare(a.at, b.at) })
	var text strings.Builder
	for _, e := range events {
		fmt.Fprintln(&text, e)
	}
	return text.String()
}

func eventsOf(a history.Attempt) []event {
	who := fmt.Sprintf("client %d of process %d ", a.Client, a.Process)
	called := event{a.Called, who + "asks for " + strings.Join(a.Keys, ",")}
	if a.Error != "" {
		return []event{called, {a.Returned, who + "fails: " + a.Error}}
	}
	ends := "lets go of "
	if a.Lost {
		ends = "has lost "
	}
	return []event{called, {a.Returned, fmt.Sprintf("%sholds %s, fence %d", who, a.Owner, a.Fence)}, {a.Held().Until, who + ends + a.Owner}}
}

// kind is a kind of simulation.
type kind struct {
	name string // the name of its test, without the "Test" prefix
	play func(t *testing.T, seed uint64) *simulation
}

// run runs the simulation for a seed, and returns it once it has finished.
func (k kind) run(t *testing.T, seed uint64) (w *simulation) {
	replayed(t, seed, func(t *testing.T) {
		defer time.AfterFunc(time.Hour, func() { panic("a call does not return; " + k.again(seed)) }).Stop()
		w = k.play(t, seed)
	})
	return w
}

// check runs the simulation for a seed as a subtest, and adds it to total.
func (k kind) check(t *testing.T, seed uint64, total *tally) {
	t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
		defer func() { // runs even after t.Fatal
			if t.Failed() {
				t.Log(k.again(seed))
			}
		}()
		w := k.run(t, seed)
		for _, problem := range w.tally.problems {
			t.Error(problem)
		}
		for _, excuse := range w.tally.excuses {
			t.Log("excused, because", excuse)
		}
		if *traced != "" {
			t.Logf("what has happened:\n%s", w.story())
		}
		t.Log("history", w.digest())
		total.add(&w.tally)
		total.addEarlyWrites(w)
		total.digest = hash(total.digest, w.digest())
	})
}

// again returns instructions for rerunning the simulation for a seed.
func (k kind) again(seed uint64) string {
	text := fmt.Sprintf("again: make sim TEST=%s SEED=%d SEEDS=1 ORDER=%d\nwith KEY=NAME, it prints the faults, and what happened to that key",
		k.name, seed, *order)
	if k.name == "Terms" {
		text = strings.Replace(text, "SEEDS=1", "TERMS=1", 1)
	}
	if !chance.Exact {
		text += "\nthis run had no replay, so the failure may need another ORDER"
	}
	return text
}
