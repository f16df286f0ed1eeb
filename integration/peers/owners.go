package main

import (
	"cmp"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
)

// owners tracks when, and in which process, each key's function ran. It does no I/O.
type owners struct {
	keys    int
	events  []benchrun.Event
	running []map[int]int // for each process, the number of running functions per key
	last    time.Duration // the time of the newest event
}

// join adds a process. Processes are numbered from 0.
func (o *owners) join() { o.running = append(o.running, map[int]int{}) }

// add records a process's events. Events from different processes may arrive in any order.
func (o *owners) add(process int, events []benchrun.Event) {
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

// kill records that all of a process's functions stopped at the given time.
func (o *owners) kill(process int, at time.Duration) {
	var ends []benchrun.Event
	for key := range o.running[process] {
		ends = append(ends, benchrun.Event{Key: key, At: at})
	}
	o.add(process, ends)
}

// shares returns the number of keys that each process owns.
func (o *owners) shares() []int {
	var all []int
	for _, running := range o.running {
		all = append(all, len(running))
	}
	return all
}

// even reports whether every key is served by exactly one of the given processes, and their shares
// differ by at most one.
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

// changes summarizes the key movements in a period.
type changes struct {
	begun      int           // number of functions started
	twice      int           // number of functions started while another was running for the same key
	longestGap time.Duration // longest time between one function returning and the next starting for the same key
}

// since returns the changes at or after from.
func (o *owners) since(from time.Duration) changes {
	slices.SortStableFunc(o.events, func(a, b benchrun.Event) int { return cmp.Compare(a.At, b.At) })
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
