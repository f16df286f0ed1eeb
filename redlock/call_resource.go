package redlock

import (
	"errors"
	"fmt"
	"strings"

	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// resource is the target of a locking call: a key, a set of keys, or any one slot of a semaphore.
type resource struct {
	name    string   // used in errors
	keys    []string // sorted
	invalid error    // non-nil if the resource cannot be locked
	reads   bool     // whether this is a read lock; if so, there is exactly one key

	claimed   bool       // guarded by the attempt's mu; the slot counts in [slotEntry.claims]
	guessed   bool       // the slot appeared to be taken when it was claimed
	semaphore *slotTable // nil for keys, and for a resumed slot
	slots     int        // the semaphore's limit; 0 for keys
	slot      int        // the slot's index

	ticket *ticket // the ticket that currently holds the keys; nil for a new lock
}

// oneKey returns the resource for a single key.
func oneKey(key string) *resource {
	return &resource{name: key, keys: []string{key}, invalid: checkKey(key)}
}

// queue returns the name of the local queue in which callers wait for the resource.
func (r *resource) queue() string {
	if r.reads {
		return readersQueue(r.keys[0])
	}
	return queueOf(r.keys[0])
}

// checkKey returns an error if key is invalid. The one reserved key that it accepts is the lock that an
// operator takes to change the nodes.
func checkKey(key string) error {
	switch {
	case key == "":
		return errors.New("redlock: the key is empty")
	case len(key) > maxKeyBytes:
		return fmt.Errorf("redlock: the key is too long: got %d bytes, but the limit is %d", len(key), maxKeyBytes)
	case strings.HasPrefix(key, schema.Prefix) && key != schema.ChangeKey:
		return fmt.Errorf("redlock: the key %q begins with %q, which is reserved for this library", key, schema.Prefix)
	}
	return nil
}
