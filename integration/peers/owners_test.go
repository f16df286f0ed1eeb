package main

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
)

func begins(key int, at time.Duration) benchrun.Event {
	return benchrun.Event{Key: key, Begun: true, At: at}
}
func returns(key int, at time.Duration) benchrun.Event { return benchrun.Event{Key: key, At: at} }

// Gaps are measured from a function's return or from a kill, no matter how late a process reports. A
// key with two owners is detected.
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
	o.add(0, []benchrun.Event{begins(0, 5)})
	want("a key has no owner", []int{0}, false, 0, changes{begun: 1})
	o.add(0, []benchrun.Event{begins(1, 6)})
	want("one process", []int{0}, true, 0, changes{begun: 2})
	want("the second process has nothing", []int{0, 1}, false, 10, changes{})

	o.add(1, []benchrun.Event{begins(1, 14)})
	o.add(0, []benchrun.Event{returns(1, 11)})
	want("a key has moved", []int{0, 1}, true, 10, changes{begun: 1, longestGap: 3})
	want("the second process should have left", []int{0}, false, 20, changes{})

	o.kill(1, 20)
	o.add(0, []benchrun.Event{begins(1, 29)})
	want("after a kill", []int{0}, true, 20, changes{begun: 1, longestGap: 9})

	o.join()
	o.add(2, []benchrun.Event{begins(0, 31)})
	o.add(0, []benchrun.Event{returns(0, 32)})
	want("two owners", []int{0, 2}, true, 30, changes{begun: 1, twice: 1})
}
