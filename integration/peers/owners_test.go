package main

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
)

func begins(key int, at time.Duration) turn.Event  { return turn.Event{Key: key, Begun: true, At: at} }
func returns(key int, at time.Duration) turn.Event { return turn.Event{Key: key, At: at} }

// Gaps count from the return of a function or from a kill, however late a process reports. Two
// owners are noticed.
func TestOwners(t *testing.T) {
	o := &owners{keys: 2}
	o.join()
	o.join()
	want := func(when string, processes []int, even bool, from time.Duration, c changes) {
		t.Helper()
		if got := o.since(from); got != c || o.even(processes) != even {
			t.Errorf("%s: got %+v and even %v, want %+v and %v", when, got, o.even(processes), c, even)
		}
	}
	o.add(0, []turn.Event{begins(0, 5)})
	want("a key has no owner", []int{0}, false, 0, changes{begun: 1})
	o.add(0, []turn.Event{begins(1, 6)})
	want("one process", []int{0}, true, 0, changes{begun: 2})
	want("the second process has nothing", []int{0, 1}, false, 10, changes{})

	o.add(1, []turn.Event{begins(1, 14)})
	o.add(0, []turn.Event{returns(1, 11)})
	want("a key has moved", []int{0, 1}, true, 10, changes{begun: 1, longestGap: 3})
	want("the second process should have left", []int{0}, false, 20, changes{})

	o.kill(1, 20)
	o.add(0, []turn.Event{begins(1, 29)})
	want("after a kill", []int{0}, true, 20, changes{begun: 1, longestGap: 9})

	o.join()
	o.add(2, []turn.Event{begins(0, 31)})
	o.add(0, []turn.Event{returns(0, 32)})
	want("two owners", []int{0, 2}, true, 30, changes{begun: 1, twice: 1})
}
