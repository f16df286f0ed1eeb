package stale

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file follows each owner from its first request to its release. The Injector's mutex must be held.

const (
	// rivalPatience is how long a grant is withheld for a rival, and longestLead limits a head start. Their
	// sum must stay well below any likely NodeTimeout.
	rivalPatience = 25 * time.Millisecond
	longestLead   = 20 * time.Millisecond
	// leadsPerHold makes a head start a small part of the work, which is shorter than its hold.
	leadsPerHold = 8
	// succeeded is the result of a successful renewal, write-back or release.
	succeeded = 1
)

// hold is one owner's attempt to lock some keys, and the resulting lease if it wins.
type hold struct {
	owner, process string
	keys           []*key
	queues         bool // see [step]
	partial        bool // LockAll takes this key while it waits for the others, so no work runs under it
	conns          map[int]Conn

	token  int64      // the largest that a node stored before the round was won
	stored quorum.Set // the nodes that stored it

	gate  chan struct{} // closed when the client may learn that it has won; nil until it has
	timer *time.Timer   // closes gate
	lag   time.Duration // how long the deciding reply takes from the gate to the client

	created, expires time.Time
	begun            time.Time // when the client learns that it has won; zero until the reply is on its way
	displaced        time.Time // when it became stale, or zero
	rivalBegun       time.Time // set with overlapped
	exposed          bool      // it may become stale
	overlapped       *key      // the key under which its overlap was counted, or nil
	ended            bool
}

func (h *hold) won() bool     { return h.gate != nil }
func (h *hold) isStale() bool { return !h.displaced.IsZero() }

// excludes reports whether two holds of a key must not overlap (R1).
func (h *hold) excludes(other *hold) bool {
	return h != other && !(protocol.Value(h.owner).Reader() && protocol.Value(other.owner).Reader())
}

// conflict is an active hold that excludes another from a key.
type conflict struct {
	*hold
	key *key
}

func (h *hold) conflicts(now time.Time) (found []conflict) {
	for _, k := range h.keys {
		for _, other := range k.active(now) {
			if other.excludes(h) {
				found = append(found, conflict{other, k})
			}
		}
	}
	return found
}

// keepUntil records when the hold's keys expire.
func (h *hold) keepUntil(expires time.Time) {
	h.expires = expires
	for _, k := range h.keys {
		if expires.After(k.expires) {
			k.expires = expires
		}
	}
}

// requested records a step on its way to a node, and returns the commands that must precede it.
func (in *Injector) requested(now time.Time, conn Conn, s step) (before [][]string) {
	if process, leaves := strings.CutPrefix(s.owner, protocol.ReservedPrefix); leaves {
		in.key(conn, s.keys[0]).leave(process)
		return nil
	}

	h := in.holds[s.owner]
	if h == nil && s.op == protocol.Grant {
		h = in.attempt(now, conn, s)
		h.displaceHolders(now) // decided once, for all nodes
	}
	if h == nil || h.ended {
		return nil
	}

	h.conns[conn.Node] = conn
	switch s.op {
	case protocol.Grant:
		for _, c := range h.conflicts(now) {
			if c.isStale() {
				before = append(before, evictCommand(conn, c.key.name, c.owner))
			}
		}
	case protocol.Extend:
		h.keepUntil(now.Add(s.ttl))
		// The rival would otherwise be waiting, and Spread and Lease.Wanted rely on hearing about that.
		for _, c := range h.conflicts(now) {
			if h.isStale() {
				before = append(before, wantedCommand(conn, c.key.name, h.owner))
			}
		}
	case protocol.Detach:
		in.detach(h)
	case protocol.Release:
		in.release(now.Add(-conn.Delay), h)
	}
	return before
}

func (in *Injector) key(conn Conn, name string) *key {
	id := keyID{conn.Database, name}
	if in.keys[id] == nil {
		in.keys[id] = &key{keyID: id, lead: -1, exempt: in.cfg.Selects != nil && !in.cfg.Selects(name)}
	}
	return in.keys[id]
}

// attempt records an owner's first grant request.
func (in *Injector) attempt(now time.Time, conn Conn, s step) *hold {
	h := &hold{owner: s.owner, process: s.process, queues: s.queues, created: now, conns: map[int]Conn{}}
	for _, name := range s.keys {
		k := in.key(conn, name)
		k.contend(h)
		if len(s.keys) > 1 {
			k.assembling = with(k.assembling, h.process)
		}
		h.keys = append(h.keys, k)
	}

	h.partial = len(h.keys) == 1 && slices.Contains(h.keys[0].assembling, h.process)
	h.keepUntil(now.Add(s.ttl))
	in.holds[h.owner] = h
	return h
}

// displaceHolders makes the holds in h's way stale, unless one of them must be left alone.
func (h *hold) displaceHolders(now time.Time) {
	holders := slices.DeleteFunc(h.conflicts(now), conflict.isStale)
	if slices.ContainsFunc(holders, func(c conflict) bool { return !c.exposed || sameLocker(c.process, h.process) }) {
		return
	}
	for _, c := range holders {
		c.displaced = now
		for _, k := range c.keys { // The rival may win with other replies than those that are counted here.
			k.owed = with(k.owed, c.process)
		}
	}
}

// detach ends a hold that is to become a ticket. For a stale holder that fails, as it would after a pause.
// It says nothing about fencing, so the keys are left alone from then on.
func (in *Injector) detach(h *hold) {
	h.ended = true
	for _, k := range h.keys {
		k.exempt = true
	}
	if h.overlapped != nil {
		in.cfg.Count(h.overlapped.name, h.owner, -1)
	}
}

// release ends a hold whose work finished at end. It learns how long the work takes, unless a rival may
// have cut it short.
func (in *Injector) release(end time.Time, h *hold) {
	h.ended = true
	h.conns = nil
	if k := h.keys[0]; h.partial && h.won() { // If the process still wants a set, it asks for all keys again.
		k.assembling = without(k.assembling, h.process)
	}

	if h.overlapped != nil && end.Before(h.rivalBegun) {
		in.cfg.Count(h.overlapped.name, h.owner, -1)
	}

	if h.begun.IsZero() || h.overlapped != nil {
		return
	}
	in.lead = min(max(0, end.Sub(h.begun))/leadsPerHold, longestLead)
	for _, k := range h.keys {
		k.lead = in.lead
	}
}

// replied records a node's result for a step, and returns the result that the client should see.
func (in *Injector) replied(now time.Time, conn Conn, h *hold, s step, result int64, after *effects) int64 {
	switch {
	case h.won():
		result = in.conceal(now, h, s, result)
	case h.ended:
	case s.op == protocol.Extend: // The client won with other replies than those that were counted here.
		h.begun = h.created
		in.win(now, h, after)
	case h.count(conn.Node, s, result) >= conn.Majority:
		h.lag = conn.Delay
		in.win(now, h, after)
	}

	if h.won() && h.begun.IsZero() && !h.partial {
		after.starting = append(after.starting, h)
	}
	return result
}

// conceal returns the result to show to a client that has won its round.
func (in *Injector) conceal(now time.Time, h *hold, s step, result int64) int64 {
	if s.op == protocol.Grant && h.token > 0 {
		// The client would write back a larger token, which a rival may get too. The smaller one is valid.
		return min(result, h.token)
	}

	isDeceived := h.isStale() && (in.cfg.Limit == 0 || now.Sub(h.displaced) < in.cfg.Limit)
	writesBackOwnToken := s.op == protocol.WriteBack && s.token <= h.token
	couldRevealLoss := s.op == protocol.Extend || s.op == protocol.Release || writesBackOwnToken
	if isDeceived && couldRevealLoss {
		return succeeded
	}
	return result
}

// count records a node's result for a grant or a write-back. It returns how many nodes store the largest token.
func (h *hold) count(node int, s step, result int64) int {
	var token int64
	if s.op == protocol.Grant {
		token = max(result, -result) // The first two releases negate it if the grant replaced other owners.
	} else if s.op == protocol.WriteBack && result == succeeded {
		token = s.token
	}

	if token > h.token {
		h.token = token
		h.stored = 0
	}
	if token == h.token && token > 0 {
		h.stored = h.stored.With(node)
	}
	return h.stored.Len()
}

// win records that h has won its round, and decides when its client learns that.
func (in *Injector) win(now time.Time, h *hold, after *effects) {
	h.gate = make(chan struct{})
	for _, k := range h.keys {
		k.leave(h.process)
	}
	if h.partial {
		return
	}

	h.exposed = true
	for _, k := range h.keys {
		if !k.admit(now, h) {
			h.exposed = false
		}
	}

	var delay time.Duration
	if h.exposed {
		delay = in.awaitRival(now, h, after)
	} else {
		delay = in.stagger(now, h)
	}

	if delay > 0 {
		h.timer = time.AfterFunc(delay, func() { close(h.gate) })
	} else {
		close(h.gate)
	}
}

// awaitRival returns how long h waits for a rival.
func (in *Injector) awaitRival(now time.Time, h *hold, after *effects) time.Duration {
	isExpected := h.summonRival(now, after) || h.keys[0].expectsRival(h)

	// A withheld reply blocks its connection, so two such holds could wait for each other's processes.
	isAnotherWithheld := in.withheld != nil && in.withheld.begun.IsZero()
	if !isExpected || isAnotherWithheld {
		return 0
	}
	in.withheld = h
	return rivalPatience
}

// summonRival wakes a process that is waiting for one of h's keys. It reports whether there is one.
func (h *hold) summonRival(now time.Time, after *effects) bool {
	for _, k := range h.keys {
		rival := k.nextRival(now, h)
		if rival == nil {
			continue
		}

		for _, conn := range h.conns {
			if rival.queues {
				after.wakes = append(after.wakes, func() { conn.Send(wakeCommand(conn, k.name, rival.process)) })
			}
		}
		return true
	}
	return false
}

// headStarts are the head starts of a key's successive stale holders, in units of its lead. One that starts
// early writes between its rival's read and write. One that starts late overwrites what its rival wrote. And
// if both start together, even a brief update in the middle of longer work collides. That comes second, because
// a test with long work has time for only a few overlaps.
var headStarts = [...]time.Duration{1, 0, 1, -1}

// Orders is how many overlaps it takes to try every order of a stale holder and its rival.
const Orders = len(headStarts)

// Enough is how many overlaps reveal missing fencing even in brief work, where scheduling delays make about
// every second one harmless.
const Enough = 2 * Orders

// stagger starts the stale holders that have been waiting for h, and returns how long h itself waits.
func (in *Injector) stagger(now time.Time, h *hold) (delay time.Duration) {
	for _, c := range h.conflicts(now) {
		if !c.isStale() {
			continue
		}

		lead := in.headStart(c.key) - h.lag
		if c.begun.IsZero() {
			lead += c.lag
			c.startIn(min(max(0, -lead), longestLead))
		} else {
			lead -= now.Sub(c.begun)
		}
		delay = max(delay, lead)
	}
	return min(delay, longestLead)
}

// headStart returns how long before its rival a stale holder of k should start. A key without a history
// continues where the others are, because a service may lock each key only a few times.
func (in *Injector) headStart(k *key) time.Duration {
	if k.overlaps == 0 {
		k.firstTurn = in.overlaps
	}
	lead := k.lead
	if lead < 0 {
		lead = in.lead
	}
	return lead * headStarts[(k.firstTurn+k.overlaps)%len(headStarts)]
}

// startIn reschedules a withheld grant, at most once.
func (h *hold) startIn(d time.Duration) {
	if h.timer != nil && h.timer.Stop() {
		h.timer.Reset(d)
	}
	h.timer = nil
}

// begin records that h's client is starting its work, and counts the stale holders that have not finished theirs.
func (in *Injector) begin(now time.Time, h *hold) {
	if !h.begun.IsZero() {
		return
	}

	h.begun = now.Add(h.lag)
	for _, c := range h.conflicts(now) {
		if c.isStale() && c.overlapped == nil && !h.ended {
			c.overlapped = c.key
			c.rivalBegun = h.begun
			for _, k := range c.keys {
				k.overlapped()
			}
			in.overlaps++
			in.cfg.Count(c.key.name, c.owner, 1)
		}
	}
}

// sweep forgets what has expired, at most once a second.
func (in *Injector) sweep(now time.Time) {
	if now.Sub(in.swept) < time.Second {
		return
	}
	in.swept = now
	maps.DeleteFunc(in.holds, func(_ string, h *hold) bool { return now.After(h.expires) })
	maps.DeleteFunc(in.keys, func(_ keyID, k *key) bool { return now.After(k.expires) })
}
