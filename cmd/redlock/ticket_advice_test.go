package main

import (
	"log/slog"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file follows the advice that lock and extend give when an outage may have left their key locked.
// Both need Fenced mode, but a later holder of the key may be a Plain client.

// Following the advice frees the key within one restart wait instead of an hour.
func TestAdviceFreesTheKey(t *testing.T) {
	for name, fail := range map[string]func(*stuckKey) outcome{
		"lock loses its replies":   func(k *stuckKey) outcome { return k.loseReplies(k.lockArgs) },
		"lock cannot print":        func(k *stuckKey) outcome { return k.failAtPrinting(k.lockArgs) },
		"extend loses its replies": func(k *stuckKey) outcome { return k.loseReplies(k.extendArgs) },
		"extend cannot print":      func(k *stuckKey) outcome { return k.failAtPrinting(k.extendArgs) },
	} {
		onStuckKeys(t, name, func(k *stuckKey) {
			advised := fail(k)
			time.Sleep(time.Minute)
			k.expect(k.run(k.lockArgs()...), exitFail, "held by")
			if k.oldTicket != "" { // extend's advice applies only if the old ticket no longer works.
				k.expect(k.run("extend", k.oldTicket), exitFail)
			}

			k.follow(advised)
			k.must("unlock", k.lockAfterRestartWait())
		})
	}
}

// A later holder's ticket is revoked without notice, which is why the advice is to stop that work too.
func TestAdviceWithLaterTicket(t *testing.T) {
	onStuckKeys(t, "lock", func(k *stuckKey) {
		advised := k.failAtPrinting(k.lockArgs)
		time.Sleep(2 * time.Hour)
		later := k.must(k.lockArgs()...)

		k.follow(advised)
		k.expect(k.run("extend", later), exitFail)
		next := k.lockAfterRestartWait()
		k.expect(k.run("unlock", later), exitFail)
		k.must("unlock", next)
	})
}

// A later holder's lease is lost before the key is granted again, even if it has a long expiry.
func TestAdviceWithLaterLease(t *testing.T) {
	for name, mode := range map[string]redlock.Mode{"Fenced": redlock.Fenced, "Plain": redlock.Plain} {
		onStuckKeys(t, name, func(k *stuckKey) {
			advised := k.failAtPrinting(k.lockArgs)
			time.Sleep(2 * time.Hour)
			later, err := k.locker(mode).WithExpiry(time.Hour).TryLock(k.Context(), k.name)
			testutil.Must(k, err)
			lost := later.Done()
			testutil.Must(k, later.Err())

			k.follow(advised)
			next := k.must("lock", "--wait", "1m", k.name)
			select {
			case <-lost:
			default:
				k.Error("the key was granted again, and the later lease is still valid")
			}
			_ = later.Unlock(k.Context()) // The lease is lost, so this must not affect the next holder.
			k.must("unlock", next)
		})
	}
}

// stuckKey is a key that a failed call leaves locked for an hour.
type stuckKey struct {
	*world
	name      string
	addrs     string
	oldTicket string // the ticket that extend was given, if any
}

// onStuckKeys runs test on five masters and on one Redis.
func onStuckKeys(t *testing.T, name string, test func(*stuckKey)) {
	for _, addrs := range []string{"a,b,c,d,e", "a"} {
		t.Run(name+" on "+addrs, func(t *testing.T) {
			inWorld(t, func(w *world) {
				w.Setenv("REDLOCK_ADDRS", addrs)
				w.unprepare()
				w.must("init", "--new")
				test(&stuckKey{world: w, name: "deploy", addrs: addrs})
			})
		})
	}
}

func (k *stuckKey) lockArgs() []string {
	return []string{"lock", "--wait", "0", "--for", "1h", k.name}
}

// extendArgs locks the key, and returns the command line that renews its ticket.
func (k *stuckKey) extendArgs() []string {
	k.oldTicket = k.must(k.lockArgs()...)
	return []string{"extend", "--for", "1h", k.oldTicket}
}

// loseReplies starts an outage later and later in the command, each time on a new key, until the command has
// left a ticket on the nodes that the user did not receive.
func (k *stuckKey) loseReplies(args func() []string) outcome {
	for _, n := range k.nodes {
		n.Slow(time.Millisecond, 0)
	}
	// The offset keeps the outage from starting at the same instant as a message arrives.
	for after := 50 * time.Microsecond; after < 50*time.Millisecond; after += 700 * time.Microsecond {
		k.name = "deploy/" + after.String()
		command := args()
		before := k.owner()

		noReplies := time.AfterFunc(after, func() { k.setFault(memory.DropReplies) })
		noUndo := time.AfterFunc(after+2*time.Millisecond, func() { k.setFault(memory.BlackHole) })
		o := k.run(command...)
		noReplies.Stop()
		noUndo.Stop()
		k.setFault(memory.Healthy)

		if owner := k.owner(); o.code != exitPass && owner != before && strings.HasPrefix(owner, "ticket ") {
			return o
		}
	}
	k.Fatal("no outage left an unprinted ticket on the nodes")
	return outcome{}
}

// owner returns the key's value on the first node.
func (k *stuckKey) owner() string {
	value, _ := k.nodes[0].Get(k.name) // A missing key counts as an empty value.
	return value
}

// failAtPrinting runs a command whose output and nodes both fail when it prints its ticket.
func (k *stuckKey) failAtPrinting(args func() []string) outcome {
	defer k.setFault(memory.Healthy)
	return k.runTo(k.ctx, outageAtWrite{k}, args()...)
}

// outageAtWrite is a writer that cuts off the nodes, and then fails.
type outageAtWrite struct{ key *stuckKey }

func (o outageAtWrite) Write([]byte) (int, error) {
	o.key.setFault(memory.Cut)
	return 0, syscall.ENOSPC
}

func (k *stuckKey) setFault(f memory.Fault) {
	for _, n := range k.nodes {
		n.SetFault(f)
	}
}

// follow checks that the advice names the key and whose work to stop, and runs the command in it.
func (k *stuckKey) follow(advised outcome) {
	k.Helper()
	k.expect(advised, exitFail, strconv.Quote(k.name), "stop all work", "later holder", "unlock --force", "new lock")

	args := []string{"unlock", "--force", k.name}
	if strings.Contains(advised.stderr, "--max-ttl") {
		args = append(args, "--max-ttl", redlock.DefaultMaxTTL.String())
	}
	k.expect(k.run(args...), exitPass, "revoked the lease")
}

// lockAfterRestartWait checks that the key stays locked for the clients' MaxTTL and is free after one restart
// wait. It returns the next holder's ticket.
func (k *stuckKey) lockAfterRestartWait() string {
	k.Helper()
	time.Sleep(redlock.DefaultMaxTTL)
	k.expect(k.run(k.lockArgs()...), exitFail, "held by")
	time.Sleep(schema.RestartWait(redlock.DefaultMaxTTL) - redlock.DefaultMaxTTL + time.Millisecond)
	return k.must(k.lockArgs()...)
}

// locker returns a service's client for the key's nodes.
func (k *stuckKey) locker(mode redlock.Mode) *redlock.Locker {
	d, err := inspect.Dialer(k.dial).Open(strings.Split(k.addrs, ","), redlock.Config{Mode: mode, Logger: slog.New(slog.DiscardHandler)})
	testutil.Must(k, err)
	defer d.Close()
	l, err := d.Dial()
	testutil.Must(k, err)
	k.Cleanup(func() { _ = l.Close() })
	return l
}
