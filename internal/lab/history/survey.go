package history

import (
	"slices"
	"time"
)

// A survey is what the checks must know in advance, so that they can read the attempts in order and forget them.
type survey struct {
	hasCallbacks bool               // an attempt is a call of Spread's callback
	uses         map[string]*keyUse // by the first key of the attempts
	joined       map[string]string  // links a key to another key in its set; see setOf
	// suspectTokens are the fencing tokens that must be remembered to tell whether they occur twice.
	suspectTokens map[uint64]bool

	stalls     map[int][]Span // caches stallsOf
	members    Index[Member]
	dataLosses Index[Obstacle] // by when they can destroy a key
	pauses     Index[Fault]    // by when they were certainly in effect
	calms      []Span
}

// keyUse summarizes the attempts for a key, or for a set of keys.
type keyUse struct {
	last        int           // the position of the last attempt in the history, from 1
	limit       int           // how many clients may hold it at once, according to that attempt
	own         bool          // no other client uses it, according to that attempt
	longestWait time.Duration // counted from the process's last stall, or from a ticket's first lease
}

func (u *keyUse) add(other keyUse) {
	if other.last > u.last {
		u.last = other.last
		u.limit = other.limit
		u.own = other.own
	}
	u.longestWait = max(u.longestWait, other.longestWait)
}

// takeSurvey sets h.survey.
func (h *History) takeSurvey() {
	keepsData := func(o Obstacle) bool { return o.Kind != Forgetful }
	losses := slices.DeleteFunc(slices.Clone(h.Obstacles), keepsData)
	pauses := slices.DeleteFunc(slices.Clone(h.Faults), func(f Fault) bool { return f.Name != "pause" })

	h.survey = survey{
		dataLosses:    NewIndex(losses, func(o Obstacle) Span { return Span{o.From, max(o.From, o.LastGrant)} }),
		pauses:        NewIndex(pauses, func(f Fault) Span { return Span{f.Active, f.Ending} }),
		uses:          map[string]*keyUse{},
		joined:        map[string]string{},
		suspectTokens: map[uint64]bool{},
		stalls:        map[int][]Span{},
		members:       NewIndex(h.Work.Members, func(m Member) Span { return m.Span }),
	}
	s := &h.survey

	tokens := map[slot]*writerTokens{}
	position := 0
	for a := range h.All() {
		position++
		wait := h.waitOf(a)
		if !a.Ticket.isEmpty() {
			wait.From = min(wait.From, a.Ticket.From)
		}
		entry(s.uses, a.Keys[0]).add(keyUse{last: position, limit: a.limit(), own: a.Own, longestWait: wait.Until - wait.From})
		s.join(a.Keys)
		s.hasCallbacks = s.hasCallbacks || a.Spread

		if a.Error != "" || a.Shared {
			continue
		}
		for _, key := range a.Keys {
			earlier := entry(tokens, slot{key, a.Slot})
			if earlier.isSuspect(a) {
				s.suspectTokens[a.Fence] = true
			}
			earlier.add(a)
		}
	}

	s.calms = h.calms()
}

// writerTokens summarizes the fencing tokens of a slot's writers so far.
type writerTokens struct {
	latest, highest uint64
	highestOrdered  uint64 // of the leases that must be in order
}

// isSuspect reports whether a [tokenOrder] can judge the next writer only by looking up its token among all
// earlier ones. That is rare: a valid token is almost always the highest so far.
func (t *writerTokens) isSuspect(a Attempt) bool {
	isNew := a.Fence > t.highest
	failsAnyway := a.mustBeInOrder() && a.Fence <= t.highestOrdered
	return !isNew && !failsAnyway && a.Fence != t.latest
}

func (t *writerTokens) add(a Attempt) {
	t.latest = a.Fence
	t.highest = max(t.highest, a.Fence)
	if a.mustBeInOrder() {
		t.highestOrdered = max(t.highestOrdered, a.Fence)
	}
}

// mustBeInOrder is false for a lease that arrived expired, and for a callback, which may reuse a lease.
func (a *Attempt) mustBeInOrder() bool { return !a.Spread && !a.Held().isEmpty() }

// setOf returns the name of a key's set. Keys that clients lock together, directly or transitively, belong
// to the same set.
func (s *survey) setOf(key string) string {
	for s.joined[key] != "" {
		key = s.joined[key]
	}
	return key
}

// join records that keys were locked together.
func (s *survey) join(keys []string) {
	for _, key := range keys[1:] {
		if one, other := s.setOf(key), s.setOf(keys[0]); one != other {
			s.joined[one] = other
		}
	}
}

// entry returns m[key], after adding a zero value if there is none.
func entry[K comparable, V any](m map[K]*V, key K) *V {
	v := m[key]
	if v == nil {
		v = new(V)
		m[key] = v
	}
	return v
}
