package protocol

import (
	"time"

	"github.com/quorumlock/quorumlock/quorum"
)

// EffectKind identifies the action that an [Effect] asks the caller to take.
type EffectKind uint8

const (
	// Send asks the caller to send Op to Nodes as part of Round. With [NoRound], the replies are not
	// votes. Fence is set for Grant, Regrant and WriteBack.
	Send EffectKind = iota + 1
	// Decided means that the lease has been acquired or never will be. After Finish, it means that
	// the caller should stop waiting.
	Decided
	Extended // the renewal round identified by Round succeeded
	// NotExtended means that the renewal round identified by Round failed; Failed has the details.
	// Round is [NoRound] if the failure was already reported and only the reason has changed. The
	// previous window remains valid unless an Ended effect follows.
	NotExtended
	Ended // a held lease has ended
	// RenewalDue asks the caller to call Extend when its budget allows. It replaces the background renewal
	// of a lease that does not depend on it; see [Attempt.ReliesOnExpiry].
	RenewalDue
	// KeyRestored means that a node lacked the key of a lease with an expiry, and has accepted it again. The
	// node probably lacks other keys too; see restore.go.
	KeyRestored
)

// Effect is an action that the caller must carry out.
type Effect struct {
	Kind  EffectKind
	Op    Op
	Retry bool // the nodes already failed this round's request, and are being asked again
	Round uint32
	Nodes quorum.Set
	Fence uint64
	// MaxWait is how long replies remain useful. It is set only for a holder's requests (R9).
	MaxWait time.Duration
	Failed  *Round
}

// Effects holds the effects of one event. It is a value rather than a slice so that it stays on the
// caller's stack. The zero value is empty.
type Effects struct {
	count int
	// No event produces more than three effects, so one element is spare. A lost lease produces NotExtended,
	// Ended and a Send. A failed renewal produces a Send for the regrant, NotExtended, and a Send for the
	// next renewal.
	list [4]Effect
}

// List returns the effects in the order in which they must be carried out.
func (e *Effects) List() []Effect { return e.list[:e.count] }

func (e *Effects) add(effect Effect) {
	e.list[e.count] = effect
	e.count++
}
