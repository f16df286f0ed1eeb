package protocol

import (
	"time"

	"github.com/quorumlock/quorumlock/quorum"
)

// EffectKind is what has to be done.
type EffectKind uint8

const (
	// Send: send Op to Nodes, as part of Round. If Round is 0, the replies do not matter. Fence is for
	// Grant, Regrant and WriteBack.
	Send EffectKind = iota + 1
	// Decided: the lease is held, or never will be. After Finish: the caller stops waiting.
	Decided
	Extended // the extend round Round succeeded
	// NotExtended: the extend round Round failed, as Failed shows. Round is 0 if it had failed before:
	// only the reason is new. Unless Ended follows, the old window is still valid.
	NotExtended
	Ended // a held lease is over
)

// Effect is one thing that has to be done.
type Effect struct {
	Kind  EffectKind
	Op    Op
	Retry bool // the nodes have got this request of the round before, and have failed it
	Round uint32
	Nodes quorum.Set
	Fence uint64
	// MaxWait is for how long replies count, if the request is a holder's (R9).
	MaxWait time.Duration
	Failed  *Round
}

// Effects are the effects of one event. They are a value and not a slice, so that they stay on the
// caller's stack. The zero value has none.
type Effects struct {
	count int
	// No event has more than three effects: a lease that is lost has NotExtended, Ended and a Send,
	// and a failed extend has a Send of the key, NotExtended, and the Send of the next extend.
	list [4]Effect
}

// List returns the effects in the order in which they must be carried out.
func (e *Effects) List() []Effect { return e.list[:e.count] }

func (e *Effects) add(effect Effect) {
	e.list[e.count] = effect
	e.count++
}
