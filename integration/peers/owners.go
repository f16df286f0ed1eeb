package main

import (
	"cmp"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
)

// owners knows in which processes the function of each key has run, and when. It does no I/O.
type owners struct {
	keys    int
	events  []turn.Event
	running []map[int]int // for each process: how many functions run, by their keys
	last    time.Duration // the time of the newest event
}

// join adds a process. Processes are counted from 0.
func (o *owners) join() { o.running = append(o.running, map[int]int{}) }

// add adds events of a process. Those of different processes may come in any order.
func (o *owners) add(process int, events []turn.Event) {
	running := o.running[process]
	for _, e := range events {
		o.events = append(o.events, e)
		o.last = max(o.last, e.At)
		if e.Begun {
			running[e.Key]++
		} else {
			running[e.Key]--
		}
		if running[e.Key] == 0 {
			delete(running, e.Key)
		}
	}
}

// kill ends all functions of a process.
func (o *owners) kill(process int, at time.Duration) {
	var ends []turn.Event
	for key := range o.running[process] {
		ends = append(ends, turn.Event{Key: key, At: at})
	}
	o.add(process, ends)
}

// shares returns how many keys each process has.
func (o *owners) shares() []int {
	var all []int
	for _, running := range o.running {
		all = append(all, len(running))
	}
	return all
}

// even reports whether each key runs once, in one of these processes, and their shares differ by at
// most one.
func (o *owners) even(processes []int) bool {
	all := 0
	for _, share := range o.shares() {
		all += share
	}
	if all != o.keys {
		return false
	}
	owned := map[int]bool{}
	var shares []int
	for _, process := range processes {
		shares = append(shares, len(o.running[process]))
		for key := range o.running[process] {
			owned[key] = true
		}
	}
	return len(owned) == o.keys && slices.Max(shares)-slices.Min(shares) <= 1
}

// changes is what has happened to the keys since some time.
type changes struct {
	begun      int           // functions
	twice      int           // functions that began while another one of their key ran
	longestGap time.Duration // from the return of a key's function until its next one began
}

// since returns the changes from a time on.
func (o *owners) since(from time.Duration) changes {
	slices.SortStableFunc(o.events, func(a, b turn.Event) int { return cmp.Compare(a.At, b.At) })
	running := make([]int, o.keys)
	returned := map[int]time.Duration{}
	var c changes
	for _, e := range o.events {
		if !e.Begun {
			running[e.Key]--
			returned[e.Key] = e.At
			continue
		}
		running[e.Key]++
		if e.At < from {
			continue
		}
		c.begun++
		if running[e.Key] > 1 {
			c.twice++
		} else if at, ok := returned[e.Key]; ok {
			c.longestGap = max(c.longestGap, e.At-at)
		}
	}
	return c
}
