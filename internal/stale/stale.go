// Package stale turns lock holders into stale holders, for testing fencing. It runs between the clients
// and test nodes, in package redlocktest and in the proxies of redlock chaos.
//
// To the storage, a paused holder is just a client with an old fencing token that still believes it has
// the lock. An [Injector] produces that state without depending on how long the work takes:
//
//  1. It watches the replies until a majority of the nodes has stored a holder's token. From then on, any
//     other round gets a higher token (R5).
//  2. When a rival requests the key, it deletes the holder's key just ahead of that request. A rival that
//     is already queued sends no request, so the Injector wakes it, and briefly withholds the holder's
//     grant so that even short work overlaps.
//  3. It changes the replies to the holder's renewals and release into successes.
//
// Constant overlap would starve a correct service, so some holds are left alone; see [key.admit].
//
// step.go parses requests, hold.go and key.go make the decisions, and command.go builds the extra commands.
package stale

import (
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// Config configures an Injector. Its functions must not call the Injector.
type Config struct {
	// FirstLead is a stale holder's head start over its rival, until a hold has ended and shown how long
	// the work takes. It should exceed the clients' scheduling delays.
	FirstLead time.Duration
	// Limit is how long a stale holder's renewals keep succeeding. 0 means forever.
	Limit time.Duration
	// Selects reports whether a key may have stale holders. If it is nil, every key may.
	Selects func(key string) bool
	// Count is called with 1 when a rival begins its work beside a stale holder, and with -1 if that holder
	// turns out to have finished already, or to have only wanted a ticket. owner is the stale holder's ID.
	Count func(key, owner string, delta int)
}

// An Injector creates stale holders on one set of nodes. It is safe for concurrent use.
type Injector struct {
	cfg Config

	mu       sync.Mutex       // guards the fields below, and those of every hold and key
	holds    map[string]*hold // by owner
	keys     map[keyID]*key
	withheld *hold         // the latest hold whose grant was withheld for a rival
	lead     time.Duration // the head start that suited the latest hold of any key
	overlaps int           // of all keys
	swept    time.Time
}

// New returns an Injector.
func New(cfg Config) *Injector {
	return &Injector{cfg: cfg, holds: map[string]*hold{}, keys: map[keyID]*key{}, lead: cfg.FirstLead}
}

// Adopt records a lease that was acquired before the Injector saw any traffic, and that expires in ttl.
func (in *Injector) Adopt(owner string, keys []string, ttl time.Duration) {
	s := step{owner: owner, process: protocol.Value(owner).Process(), ttl: ttl}.asGrant(keys, "")
	s.keys = keys
	if s.op != protocol.Grant || s.process == "" {
		return
	}

	in.mu.Lock()
	defer in.mu.Unlock()

	now := time.Now()
	h := in.holds[owner] // It may have seen the grant to a slow node.
	if h == nil {
		h = in.attempt(now, Conn{}, s)
	}
	if !h.won() {
		h.begun = now
		h.token = 0 // unknown
		in.win(now, h, new(effects))
	}
}

// Conn is a client's connection to a node.
type Conn struct {
	Node, Majority int    // the node's index, and how many nodes make a majority
	Database       string // as selected on the connection
	Prefix         string // what precedes keys and channels, in a cluster
	// Delay is how long data travels between the client and the Injector, in each direction.
	Delay time.Duration
	// Send runs a command on the node soon, and discards the reply.
	Send func(command []string)
}

// An Exchange is a script invocation that awaits its reply.
type Exchange struct {
	// Before lists commands to run just ahead of the script. The client must not see their replies.
	Before [][]string

	injector *Injector
	conn     Conn
	steps    []step
}

// Request inspects the KEYS and ARGV of a script on its way to a node. It returns nil unless the script
// acquires, renews or releases this library's locks.
func (in *Injector) Request(conn Conn, keys, args []string) *Exchange {
	steps := parse(keys, args)
	if len(steps) == 0 {
		return nil
	}
	e := &Exchange{injector: in, conn: conn, steps: steps}

	in.mu.Lock()
	defer in.mu.Unlock()
	now := time.Now()
	in.sweep(now)
	for _, s := range steps {
		e.Before = append(e.Before, in.requested(now, conn, s)...)
	}
	return e
}

// Reply inspects the script's reply, an array in which anything but an integer is passed as 0. It returns
// the elements to replace, by index. It blocks until the client may see the reply, for up to 45 ms.
func (e *Exchange) Reply(reply []int64) (replace map[int]int64) {
	in := e.injector
	var after effects
	replace = map[int]int64{}

	in.mu.Lock()
	for i, s := range e.steps {
		h := in.holds[s.owner]
		result, at, found := s.result(reply, i, len(e.steps))
		if h == nil || !found {
			continue
		}
		shown := in.replied(time.Now(), e.conn, h, s, result, &after)
		if shown != result && at < len(reply) {
			replace[at] = shown
		}
	}
	in.mu.Unlock()

	for _, wake := range after.wakes {
		wake()
	}
	for _, h := range after.starting {
		<-h.gate
	}

	in.mu.Lock()
	defer in.mu.Unlock()
	for _, h := range after.starting {
		in.begin(time.Now(), h)
	}
	return replace
}

// effects is what remains to be done about a reply once the mutex is released.
type effects struct {
	wakes    []func()
	starting []*hold // the holds whose work this reply may start
}
