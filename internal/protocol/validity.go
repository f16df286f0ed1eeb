package protocol

import (
	"cmp"
	"math"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

// This file decides how long a lease is valid: for the TTL, less the time since the client began to ask,
// an allowance for clock drift, and a margin. That period is called the lease's window.

// validityWindow returns the holder's window for a round that began at start. On top of the allowance for
// clock drift, the window is shortened by a twentieth of the TTL, between 1 ms and 250 ms, because a busy
// process needs time to notify the holder (R8).
func validityWindow(start clock.Instant, ttl time.Duration) clock.Window {
	w := clock.NewWindow(start, ttl) // the TTL less drift
	margin := min(max(ttl/20, time.Millisecond), 250*time.Millisecond)
	w.Length -= margin
	return w
}

// holdIfValid is Redlock's validity check. A majority has granted the key, but the caller gets the lease
// only if that has not taken up the whole window (R2).
func (a *Attempt) holdIfValid(out *Effects, now clock.Instant) {
	if a.window.Left(now) == 0 {
		a.fail(out, Late)
		return
	}

	a.State = Held
	a.Fence = a.largestFence * MaxHolders // Each tick stands for a block of tokens, one per holder.
	a.wonRule = a.rule
	a.acquired = now
	a.giveUpAt = 0
	a.holding = clock.Window{Start: now, Length: cmp.Or(a.p.MaxHold, math.MaxInt64)}
	if a.hasLongExpiry() { // The write-back was its first renewal.
		a.renewWindow()
	}
	out.add(Effect{Kind: Decided})
}

// Usable returns how much longer the holder may use the lease. While the lease is being acquired, it
// assumes that the open round is won. It returns 0 once the lease has ended.
func (a *Attempt) Usable(now clock.Instant) time.Duration {
	switch {
	case a.State.IsFinal():
		return 0
	case a.State == Held:
		return min(a.window.Left(now), a.holding.Left(now))
	}
	return a.window.Left(now)
}

// HeldTooLong reports whether the current holder has reached MaxHold.
func (a *Attempt) HeldTooLong(now clock.Instant) bool {
	return a.holding.Left(now) == 0
}

// WindowLength returns how long a lease with this TTL is valid after each renewal has started.
func WindowLength(ttl time.Duration) time.Duration {
	return validityWindow(clock.Instant{}, ttl).Length
}

// SurvivableOutage returns the longest outage that a lease with this TTL is guaranteed to survive
// (R9). It is half the TTL, but less below 10 s, because reconnecting takes a fixed time.
func SurvivableOutage(ttl time.Duration) time.Duration {
	return max(0, min(ttl/2, ttl*3/5-time.Second))
}

// Verify ends a held lease unless it is valid now. Call it before the holder is told that it is.
func (a *Attempt) Verify(now clock.Instant) (out Effects) {
	a.loseIfExpired(&out, now)

	// An unwatched lease can still be renewable after its window has closed; see [Attempt.Renewable].
	if a.State == Held && a.Usable(now) == 0 {
		a.lose(&out)
	}
	return out
}

// loseIfExpired marks a held lease as lost if it is too late to renew it or its holder has reached
// MaxHold, and reports whether it did so. It must run before a reply is counted, or the lease is renewed
// or released.
func (a *Attempt) loseIfExpired(out *Effects, now clock.Instant) bool {
	if a.State != Held || a.Renewable(now) > 0 {
		return false
	}

	// Report an unanswered renewal as the cause, unless the lease would have ended anyway.
	if a.round.open && !a.HeldTooLong(now) {
		failed := a.round
		failed.open = false
		failed.expired = true
		out.add(Effect{Kind: NotExtended, Round: failed.ID, Failed: &failed})
	}
	a.lose(out)
	return true
}

// lose ends a held lease permanently (R7), and undoes its grants on any nodes that still store
// them. The caller drops the undo if the keys must stay locked; see [Attempt.FinishLost].
func (a *Attempt) lose(out *Effects) {
	a.State = Lost
	a.round = Round{}
	out.add(Effect{Kind: Ended})
	out.add(Effect{Kind: Send, Op: Undo, Nodes: a.rule.Members()})
}
