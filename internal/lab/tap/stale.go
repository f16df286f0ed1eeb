package tap

import (
	"time"

	"github.com/quorumlock/quorumlock/internal/stale"
)

// This file passes the library's requests through a [stale.Injector].

// staleLimit is how long a stale holder is kept unaware. A leader may keep retrying a rejected write until
// its context is canceled, and must still finish.
const staleLimit = 30 * time.Second

// AllowStaleHolders sets whether rivals may acquire selected keys that are held, without the holders being
// told; see package stale. It affects the locks that are acquired afterwards. Once it is turned off, any
// holders that are still stale lose their leases.
func (t *Tap) AllowStaleHolders(allow bool) {
	if !allow {
		t.injector.Store(nil)
		return
	}
	t.injector.CompareAndSwap(nil, stale.New(stale.Config{
		FirstLead: 5 * time.Millisecond, Limit: staleLimit, Selects: t.ledger.selects, Count: t.countOverlap,
	}))
}

// holdID identifies one owner's hold of a key.
type holdID struct{ key, owner string }

func (t *Tap) countOverlap(key, owner string, delta int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ledger.overlaps += delta
	t.ledger.selected.add(key).Overlaps += delta
	if delta > 0 {
		t.ledger.overlapped[holdID{key, owner}] = true
	} else {
		delete(t.ledger.overlapped, holdID{key, owner})
	}
}

// intercept shows a script to the injector, if there is one. args are the number of keys, the keys, and
// the rest. It returns nil if the injector has no interest in the reply.
func (c *conn) intercept(args []string) *stale.Exchange {
	injector := c.tap.injector.Load()
	if injector == nil {
		return nil
	}

	r := splitScript(args)
	r.library = true
	c.tap.mu.Lock()
	index, need := c.tap.ledger.voter(c.node, r)
	c.tap.mu.Unlock()
	return injector.Request(stale.Conn{Node: index, Majority: need, Database: c.database, Prefix: r.prefix, Send: c.send}, r.keys, r.args)
}

// edited returns a script's reply as the client should see it. It blocks until the client may.
func edited(e *stale.Exchange, reply value) value {
	numbers := make([]int64, len(reply.items))
	for i, item := range reply.items {
		numbers[i] = item.integer()
	}
	for i, number := range e.Reply(numbers) {
		reply.items[i] = integerValue(number)
	}
	return reply
}
