package stale

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file tracks who holds and who wants a key, and decides which holds are left alone.

type keyID struct{ database, name string }

// key is the state of one lock key.
type key struct {
	keyID
	holders    []*hold       // the holds that have won their rounds; see [key.active]
	contenders []*hold       // each process's latest attempt unless it has won, longest waiting first
	assembling []string      // the processes that are acquiring it as part of a LockAll
	owed       []string      // the processes whose latest hold was stale
	firstOwner string        // the process of its first hold
	shared     bool          // another Locker has held it too
	overlaps   int           // so far
	firstTurn  int           // the index in headStarts of its first overlap
	calm       int           // how many more holds to leave alone
	exempt     bool          // it is not selected, or is used with tickets
	lead       time.Duration // a stale holder's head start; negative until a hold has ended
	expires    time.Time     // when it can be forgotten
}

// maxProcesses limits each of a key's lists of processes, which may exit without notice.
const maxProcesses = 256

// active returns the holds whose clients believe that they have the key.
func (k *key) active(now time.Time) []*hold {
	k.holders = slices.DeleteFunc(k.holders, func(h *hold) bool { return h.ended || now.After(h.expires) })
	return k.holders
}

// admit records a hold that has won its round, and reports whether it may become stale.
//
// A hold that begins beside a stale one may not, so that its work succeeds. Neither may the next hold of a
// process that was stale, so that its retry succeeds. See [key.overlapped] for the others that are spared.
func (k *key) admit(now time.Time, h *hold) (exposed bool) {
	isRival := slices.ContainsFunc(k.active(now), (*hold).isStale)
	isSpared := k.calm > 0 || slices.Contains(k.owed, h.process)
	exposed = !k.exempt && !isRival && !isSpared

	if !isRival {
		k.calm = max(0, k.calm-1)
	}
	k.firstOwner = cmp.Or(k.firstOwner, h.process)
	k.shared = k.shared || !sameLocker(k.firstOwner, h.process)
	k.owed = without(k.owed, h.process)
	k.assembling = without(k.assembling, h.process)
	k.holders = append(k.holders, h)
	return exposed
}

// overlapped records that a rival has begun its work beside a stale holder. The first overlaps follow each other
// closely, so that a short test has enough of them. After that, the number of spared holds varies, or else
// goroutines that take turns could fall into step with it, and the same one would fail every time.
func (k *key) overlapped() {
	if k.overlaps >= Enough {
		k.calm = k.overlaps % 4
	}
	k.overlaps++
}

// expectsRival reports whether h should wait for a rival although none has asked yet. Processes that rest between
// brief holds rarely meet by chance.
func (k *key) expectsRival(h *hold) bool {
	return k.shared && k.overlaps < Enough && !protocol.Value(h.owner).Reader()
}

// contend records a new attempt to acquire the key.
func (k *key) contend(h *hold) {
	if i := slices.IndexFunc(k.contenders, func(c *hold) bool { return c.process == h.process }); i >= 0 {
		k.contenders[i] = h
		return
	}
	k.contenders = append(k.contenders[max(0, len(k.contenders)-maxProcesses):], h)
}

// leave records that a process no longer waits for the key.
func (k *key) leave(process string) {
	k.contenders = slices.DeleteFunc(k.contenders, func(c *hold) bool { return c.process == process })
}

// nextRival removes and returns the contender that should displace h, or nil. A process that has not joined
// the queue soon after its first attempt is not waiting.
func (k *key) nextRival(now time.Time, h *hold) *hold {
	for _, c := range k.contenders {
		waits := c.queues || now.Sub(c.created) < rivalPatience
		if waits && c.excludes(h) && !sameLocker(c.process, h.process) {
			k.leave(c.process)
			return c
		}
	}
	return nil
}

func sameLocker(a, b string) bool {
	suffix := node.ReadersOf("")
	return strings.TrimSuffix(a, suffix) == strings.TrimSuffix(b, suffix)
}

func with(processes []string, process string) []string {
	return append(without(processes[max(0, len(processes)-maxProcesses):], process), process)
}

func without(processes []string, process string) []string {
	return slices.DeleteFunc(processes, func(p string) bool { return p == process })
}
