package tap

import (
	"maps"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file records the attempts to acquire a lock, whether or not they succeed. They show that a service
// still wants its keys after a fault.

// maxShapes limits the ledger's attempts, because names that serve as IDs each have a shape of their own.
const maxShapes = 5000

// Asked returns when a client last tried to acquire a key of each shape; see [ShapeOf]. An attempt leaves
// no trace if it reaches no node.
func (t *Tap) Asked() map[string]time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	return maps.Clone(t.ledger.asked)
}

// noteAttempts records the keys that a request tries to acquire.
func (l *ledger) noteAttempts(r *request) {
	if !r.acquires || r.releases {
		return
	}

	for _, key := range r.keys {
		isRenewed := func(c *claim) bool { return c.isHold() && c.Client == r.client && r.names(c.owner) && !r.setNX }
		if slices.ContainsFunc(l.claims[key], isRenewed) {
			continue
		}

		name := schema.NameOfKey(key)
		shape := ShapeOf(name)
		if _, known := l.asked[shape]; known || len(l.asked) < maxShapes {
			l.asked[shape] = r.sent
		}

		r.client.followed = slices.DeleteFunc(r.client.followed, func(c *claim) bool {
			c.Retried = Match(c.kind.current().Pattern, shape) && !r.names(c.owner)
			return c.Retried
		})
	}
}
