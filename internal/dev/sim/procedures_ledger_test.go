package sim

import (
	"encoding/base64"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// longKey is a long-lived key that is not renewed. It belongs to a ticket or a finished job.
type longKey struct {
	key   string
	job   bool
	until time.Time // the key must exist until this time

	// The ledger's mutex guards the fields below.
	ticket string
	spent  []string // the key's earlier tickets, all of which were used
	// revived lists the tickets for which a majority of the nodes has missed their use or lost recent
	// writes. Only these tickets may work again.
	revived []string
	copies
	lost  bool // at some point no majority kept the key locked, so it may disappear
	doubt bool // the key stays locked, but too few nodes had the ticket for it to be guaranteed to work
	used  bool // its last ticket has been used
	busy  bool // a command is using it
	uses  int  // number of times it has been busy

	shielded bool // it is a job that a restart wait outlasts, so nobody can acquire its key even if it is lost
}

// copies lists the servers that store a long-lived key for its full duration. Each set is a superset
// of the next.
type copies struct {
	taken []*memory.Node // servers on which nobody else can lock the key
	works []*memory.Node // servers on which the ticket works, possibly via an earlier ticket
	exact []*memory.Node // servers that store this exact ticket, or the job's completion note
}

func (c copies) except(nodes []*memory.Node) copies {
	return copies{except(c.taken, nodes), except(c.works, nodes), except(c.exact, nodes)}
}

// ledger tracks the guarantees for each long-lived key:
//
//   - The key stays locked for its full duration, unless the nodes that missed it or lost their data
//     become a majority before a repair runs.
//   - A repair copies the key to all nodes if a majority stores the exact value. Otherwise the value
//     is in doubt. The repair then keeps the key locked on nodes in their restart wait and on the new
//     nodes of a membership change, and reports the key to the operator.
//   - The ticket works as long as a majority stores it, unless a membership change found it in doubt.
//     In that case it can still unlock the key.
//   - A used ticket works again only if the nodes that missed its use or lost recent writes form a
//     majority. A repair never creates such a majority.
type ledger struct {
	mu     sync.Mutex
	keys   []*longKey
	losses int // number of data loss events
	// changing is the current list of nodes while nodes set is replacing it. unheard lists the servers
	// that may not have replied to that command.
	changing, unheard []*memory.Node
}

func isMajority(some, list []*memory.Node) bool { return 2*len(among(list, some)) > len(list) }

// except returns the nodes that are not in others.
func except(nodes, others []*memory.Node) []*memory.Node {
	return slices.DeleteFunc(slices.Clone(nodes), func(n *memory.Node) bool { return slices.Contains(others, n) })
}

// among returns the nodes that are also in others.
func among(nodes, others []*memory.Node) []*memory.Node { return except(nodes, except(nodes, others)) }

// showing returns the servers that store the key with a matching value.
func (k *longKey) showing(servers []*memory.Node, matches func(protocol.Value) bool) []*memory.Node {
	return slices.DeleteFunc(slices.Clone(servers), func(n *memory.Node) bool {
		value, err := n.Get(k.key)
		return err != nil || !matches(protocol.Value(value))
	})
}

func anyValue(protocol.Value) bool { return true }

// observe returns which of the servers currently store the key.
func (k *longKey) observe(servers []*memory.Node) (c copies) {
	c.taken = slices.DeleteFunc(k.showing(servers, anyValue), func(n *memory.Node) bool { return n.TTL(k.key) < time.Until(k.until) })
	if k.job {
		// An in-doubt note keeps the key locked, but is not a copy of the job's completion note.
		c.works, c.exact = c.taken, k.showing(c.taken, func(v protocol.Value) bool { return v.Over() && !v.DoubtNote() })
		return c
	}
	c.works = k.showing(c.taken, func(v protocol.Value) bool { return ticketHas(k.ticket, "", v) })
	c.exact = k.showing(c.taken, func(v protocol.Value) bool { return ticketHas(k.ticket, `"o":"`, v) })
	return c
}

// ticketHas reports whether a ticket's JSON contains v after the given prefix. A ticket works on any
// node that stores one of the values it lists. The ticket's own value is in the "o" field.
func ticketHas(ticket, prefix string, v protocol.Value) bool {
	text, _ := base64.RawURLEncoding.DecodeString(ticket)
	return strings.Contains(string(text), prefix+strings.TrimPrefix(string(v), protocol.TicketPrefix))
}

// writing must be called before a key is written. It returns a function to call afterwards, which
// records the servers that store the key.
func (l *ledger) writing() (written func(k *longKey, servers, list []*memory.Node)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	losses := l.losses
	return func(k *longKey, servers, list []*memory.Node) {
		l.mu.Lock()
		defer l.mu.Unlock()
		k.copies = k.observe(servers)
		k.doubt = k.doubt && l.changing != nil
		if l.losses != losses {
			k.reviewLoss(list)
		}
		if !slices.Contains(l.keys, k) {
			l.keys = append(l.keys, k)
		}
		l.reviewChangeLocked()
	}
}

// reviewLoss withdraws the guarantees that too few nodes can uphold after a data loss.
func (k *longKey) reviewLoss(list []*memory.Node) {
	k.lost = k.lost || !isMajority(k.taken, list)
	k.doubt = k.doubt || !isMajority(k.works, list)
}

// keyState is a key together with an earlier snapshot of its state.
type keyState struct {
	now  *longKey
	then longKey
}

// untouched reports whether no command has used the key since the snapshot. The ledger's mutex must
// be held.
func (s keyState) untouched() bool { return !s.then.busy && s.now.uses == s.then.uses }

func (l *ledger) states() []keyState {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.statesLocked()
}

func (l *ledger) statesLocked() (all []keyState) {
	for _, k := range l.keys {
		all = append(all, keyState{k, *k})
	}
	return all
}

// beginChange records the start of nodes set, while the given servers are stopped. If next is nil,
// the nodes do not change.
func (l *ledger) beginChange(present, next, stopped []*memory.Node) {
	l.mu.Lock()
	defer l.mu.Unlock()
	sameNodes := next == nil || (len(next) == len(present) && len(except(next, present)) == 0)
	if !sameNodes {
		l.changing, l.unheard = present, slices.Clone(stopped)
		l.reviewChangeLocked()
	}
}

func (l *ledger) endChange() { l.update(func() { l.changing, l.unheard = nil, nil }) }

// unreachable records that a server did not reply to the operator's command.
func (l *ledger) unreachable(n *memory.Node) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.changing != nil {
		l.unheard = append(l.unheard, n)
		l.reviewChangeLocked()
	}
}

// reviewChangeLocked marks the tickets that a membership change in progress may find in doubt.
func (l *ledger) reviewChangeLocked() {
	for _, k := range l.keys {
		k.doubt = k.doubt || (l.changing != nil && !isMajority(except(k.exact, l.unheard), l.changing))
	}
}

// repaired records that doctor or nodes set has succeeded. before and present are the key states and
// the nodes when it started. Every key that it saw on a majority must now be on all of the next
// nodes.
func (l *ledger) repaired(before []keyState, present, next []*memory.Node) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, k := range l.keys {
		k.copies = k.observe(next)
	}
	for _, s := range before {
		held := s.then.stays() && isMajority(except(s.then.exact, l.unheard), present)
		// A key that expires within a restart wait only needs to be on a majority.
		long := time.Until(s.then.until) > restartWait(slices.Max(maxTTLs))
		if held && long && s.untouched() {
			s.now.copies = copies{next, next, next}
		}
	}
}

// restarted records that some nodes in list have restarted with older data or none. It returns the
// keys that lost their majority as a result but still exist on some node.
func (l *ledger) restarted(nodes, list []*memory.Node) (endangered []keyState) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(nodes) == 0 {
		return nil
	}
	l.losses++
	for _, s := range l.statesLocked() {
		k := s.now
		gone := k.copies.except(nodes)
		k.copies = gone
		if !k.busy { // otherwise a write may be in progress
			kept := k.observe(nodes)
			k.copies = copies{slices.Concat(gone.taken, kept.taken), slices.Concat(gone.works, kept.works), slices.Concat(gone.exact, kept.exact)}
		}
		k.reviewLoss(list)
		k.reviewRevival(nodes, list)
		if s.then.stays() && k.lost && len(among(k.taken, list)) > 0 {
			endangered = append(endangered, s)
		}
	}
	return endangered
}

// reviewRevival records the used tickets that work on a majority again now that some nodes have older
// data.
func (k *longKey) reviewRevival(restarted, list []*memory.Node) {
	tickets := k.spent
	if k.busy { // The command may have used the current ticket without recording it yet.
		tickets = append(slices.Clone(tickets), k.ticket)
	}
	for _, ticket := range tickets {
		// A Resume in progress has its own owner on the nodes, and may restore the ticket.
		stale := k.showing(list, func(v protocol.Value) bool { return ticketHas(ticket, "", v) || (k.busy && v.OwnerID() != "") })
		if isMajority(stale, list) && len(among(stale, restarted)) > 0 {
			k.revived = append(k.revived, ticket)
		}
	}
}

// rescued records that doctor ran during the restart wait that endangered these keys, so they must
// stay locked. A key that expires within the wait needs no copy, and doctor makes none.
func (l *ledger) rescued(endangered []keyState, list []*memory.Node, wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, s := range endangered {
		switch {
		case !s.untouched():
		case time.Until(s.then.until) > wait:
			s.now.lost, s.now.copies = false, s.now.observe(list)
		default:
			s.now.shielded = s.now.job
		}
	}
}

// take marks up to most idle keys as busy. It returns them, along with a function that releases them.
func (l *ledger) take(most int, r *rand.Rand) (keys []*longKey, done func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	keys = slices.DeleteFunc(shuffled(r, l.keys), func(k *longKey) bool { return k.busy })
	keys = keys[:min(most, len(keys))]
	for _, k := range keys {
		k.busy = true
		k.uses++
	}
	return keys, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, k := range keys {
			k.busy = false
		}
	}
}

// state returns a snapshot of the key's state.
func (l *ledger) state(k *longKey) longKey {
	l.mu.Lock()
	defer l.mu.Unlock()
	return *k
}

func (l *ledger) update(change func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	change()
}

// stays reports whether the key is currently guaranteed to exist on the nodes.
func (k longKey) stays() bool { return !k.lost && !k.used && time.Now().Before(k.until) }

// blocksOthers reports whether an attempt to lock the key must fail.
func (k longKey) blocksOthers() bool { return k.stays() || (k.shielded && time.Now().Before(k.until)) }
