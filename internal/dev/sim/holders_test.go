package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file contains the simulations in which services hold uncontended leases while the faults in
// holders_faults_test.go affect the nodes. Since nobody competes for a key, every lost lease and every
// failed release must be explained by a fault.

var services = kind{"Holders", func(t *testing.T, seed uint64) *simulation {
	r := rand.New(rand.NewPCG(seed, 0))
	nodes, replicas := pick(r, 3, 3, 3, 5), 0
	if r.IntN(8) == 0 {
		nodes, replicas = pick(r, 1, 1, 3), pick(r, 1, 2)
	}
	w := newSmallSimulation(t, seed, nodes, replicas, pick(r, 6*time.Second, 10*time.Second, 10*time.Second, 30*time.Second))
	w.runServices(r)
	return w
}}

// A lease is lost, or an Unlock or Detach fails, only if a fault explains it. Close leaves no keys on
// reachable nodes, regardless of what the process is doing (R9).
func TestHolders(t *testing.T) { services.checkSmall(t) }

// service is a process whose callers hold long-running leases.
type service struct {
	*process
	locker *redlock.Locker // the process's locker, or one derived from it with WithTTL
	ttl    time.Duration   // that locker's TTL
	// running is canceled shortly before Close, which makes some callers start releasing their leases.
	running context.Context
	stop    context.CancelFunc
	closeAt time.Time // set before running is canceled
	callers sync.WaitGroup

	keysMu sync.Mutex
	keys   map[string]keyDuty // guarded by keysMu
}

// keyDuty specifies what Close must do with one of a service's keys.
type keyDuty int

const (
	unknown   keyDuty = iota // Never held, or the lease was lost. If the key remains, Close must report it.
	owed                     // Close must release the key if a majority responds.
	longLived                // Held by a ticket or a job, so the key remains.
	undone                   // Its Detach failed. If even one node keeps the ticket, Close must report it.
)

// runServices runs several services through the weather, and closes them during its last spell.
func (w *simulation) runServices(r *rand.Rand) {
	// Hundreds of leases cost as much as the rest of a simulation, so keep those simulations short.
	crowds, spells := r.IntN(12) == 0, 1+r.IntN(2)
	var all []*service
	for i := range 3 {
		s := w.newService(i+1, r)
		all = append(all, s)
		switch {
		case i == 0 && crowds:
			s.hold(200+r.IntN(200), r)
			spells = 1
		case i == 0:
			s.hold(4+r.IntN(8), r)
		case i == 1:
			s.hold(1, r)
		default:
			s.callers.Go(s.spread)
		}
		if i == 1 && r.IntN(3) > 0 {
			break
		}
	}
	weather := &weather{simulation: w, r: w.random(1), services: all, isBrief: crowds}
	time.Sleep(w.maxTTL/2 + upTo(r, w.maxTTL))
	for range spells - 1 {
		weather.spell(func() {})
		time.Sleep(upTo(r, 2*w.maxTTL))
	}
	closings := make([]closing, len(all))
	weather.spell(func() {
		var closers sync.WaitGroup
		for i, s := range all {
			lead := exponential(r, pick(r, 5*time.Millisecond, w.maxTTL/10))
			closers.Go(func() { closings[i] = s.shutDown(lead) })
		}
		closers.Wait()
	})
	// Let in-flight requests arrive, and stalled callers return.
	time.Sleep(max(weather.roundTrip+usualTrip, redlock.DefaultNodeTimeout))
	for i, s := range all {
		s.searchKeys(closings[i])
		s.callers.Wait()
	}
	weather.late.Wait()
	w.judgeOnly("fences", "notice", "holders")
}

// newService starts a service. Its leases may have a much longer or shorter TTL than its Config.
func (w *simulation) newService(id int, r *rand.Rand) *service {
	s := &service{ttl: pick(r, w.maxTTL, w.maxTTL, w.maxTTL, w.maxTTL*4/5), keys: make(map[string]keyDuty)}
	s.process = w.launchSmall(id, pick(r, s.ttl, s.ttl, w.maxTTL, w.maxTTL/20))
	s.locker = s.process.locker
	if s.ttl != s.cfg.TTL {
		s.locker = s.locker.WithTTL(s.ttl)
	}
	s.running, s.stop = context.WithCancel(context.Background())
	w.note("%v has leases of %v", s.process, s.ttl)
	return s
}

func (s *service) prefix() string { return fmt.Sprint("p", s.id, "/") }

func (s *service) setKey(key string, state keyDuty) {
	s.keysMu.Lock()
	defer s.keysMu.Unlock()
	s.keys[key] = state
}

// hold starts callers, each of which holds a series of leases.
func (s *service) hold(callers int, r *rand.Rand) {
	s.note("process %d has %d callers", s.id, callers)
	begins := pick(r, time.Millisecond, s.ttl/3)
	for i := range callers {
		c := s.caller(s.id*1000+i, s.random(r.Uint64()))
		c.Locker = s.locker
		s.callers.Go(func() {
			time.Sleep(upTo(c.Random, begins))
			for n := 0; !s.closed.Load(); n++ {
				s.holdOne(c, fmt.Sprint(s.prefix(), i, "/", n))
				time.Sleep(exponential(c.Random, s.ttl/10))
			}
		})
	}
}

// holdOne holds a lease for a few TTLs or until Close, and then unlocks or detaches it. Some of the
// leases are jobs.
func (s *service) holdOne(c *workload.Client, key string) {
	r := c.Random
	call := workload.Call{Strategy: workload.Lock, Keys: []string{key}, Own: true}
	if r.IntN(12) == 0 {
		call.Strategy = workload.Once(time.Hour)
		s.setKey(key, longLived)
	}
	call.Use = func(h *workload.Holding) {
		h.Keep(pick(r, s.running, s.running, context.Background()), exponential(r, pick(r, 2*s.ttl, 2*s.ttl, 10*s.ttl)))
		if errors.Is(h.Lease.Err(), redlock.ErrLost) {
			s.count(&s.tally.lost)
		} else if !call.Strategy.Runs() {
			s.setKey(key, owed)
		}
	}
	call.Release = func(h *workload.Holding) {
		switch r.IntN(4) {
		case 0:
			h.Unlock()
		case 1:
			h.UnlockAndWait()
		default:
			if isClosing := s.running.Err() != nil; isClosing && r.IntN(2) == 0 {
				s.detachInTrouble(h.Lease, key, r)
				return
			}
			if ticket, err := s.detach(h); err == nil {
				s.setKey(key, longLived)
				timing.Sleep(s.running, exponential(r, s.ttl/4))
				s.useTicket(c, call, ticket)
			}
		}
	}
	_ = c.Lock(context.Background(), call)
}

// detach detaches a lease, and checks that the call does not give up on the nodes before a full window has
// passed, however little of the lease was left. Only Close may cut it short (R9).
func (s *service) detach(h *workload.Holding) (ticket string, err error) {
	window := protocol.WindowLength(h.Lease.TTL())
	began := time.Now()
	s.hasTickets.Store(true)
	ticket, err = h.Detach(context.Background(), time.Hour)

	// Refusals can decide the round at any time, so only a timeout counts.
	timedOut := errors.Is(err, redlock.ErrNoQuorum) && strings.Contains(err.Error(), "no answer in time")
	if took := time.Since(began); timedOut && took < window && !s.closed.Load() {
		s.broken("Detach waits for a full window: it gave up after %v of %v: %v", took, window, err)
	}
	return ticket, err
}

// detachInTrouble detaches a lease just before Close, from a caller that is slow to run. A majority has lost
// the key, so Close must wait for that caller to remove the ticket from the other nodes.
func (s *service) detachInTrouble(lease *redlock.Lease, key string, r *rand.Rand) {
	losers := shuffled(r, s.nodes)[:len(s.nodes)/2+1]
	stall := upTo(r, s.cfg.NodeTimeout)
	time.Sleep(time.Until(s.closeAt) - stall/4)

	s.note("%s is deleted on %s, and its Detach stalls for %v", key, names(losers), stall)
	for _, n := range losers {
		n.Del(key)
	}

	s.hasTickets.Store(true)
	if _, err := lease.DetachFor(stallingContext{context.Background(), stall}, time.Hour); err != nil {
		s.setKey(key, undone)
	} else {
		s.setKey(key, longLived)
	}
}

// stallingContext delays the goroutine that waits on it, as a busy scheduler can. In fake time, a runnable
// goroutine otherwise always finishes before any timer fires or any reply arrives.
type stallingContext struct {
	context.Context
	stall time.Duration
}

func (c stallingContext) Done() <-chan struct{} {
	time.Sleep(c.stall)
	return c.Context.Done()
}

// useTicket resumes a ticket, extends it, or unlocks it.
func (s *service) useTicket(c *workload.Client, before workload.Call, ticket string) {
	ctx := context.Background()
	switch c.Random.IntN(4) {
	case 0:
		_ = c.Lock(ctx, resumption(before, ticket))
	case 1:
		_, _ = s.locker.ExtendTicket(ctx, ticket, redlock.Extension{For: time.Hour})
	default:
		call := history.Release{Op: "UnlockTicket", Client: c.Number, Process: s.id, Keys: before.Keys, TTL: s.ttl, Called: s.now()}
		_, err := s.locker.UnlockTicket(ctx, ticket)
		call.Trusted, call.Returned = call.Called+s.ttl*3/4, s.now()
		if err != nil {
			call.Error = err.Error()
		}
		// A node that lost its data may have lost the ticket at any earlier time.
		if !errors.Is(err, redlock.ErrLost) && !errors.Is(err, redlock.ErrClosed) {
			s.history.AddRelease(call)
		}
	}
}

// spread serves two keys with Spread until Close. Its functions return as soon as they are canceled.
func (s *service) spread() {
	list := func(context.Context) ([]string, error) { return []string{"a", "b"}, nil }
	_ = s.locker.Spread(context.Background(), s.prefix(), list, func(ctx context.Context, key string) error {
		s.setKey(s.prefix()+key, owed)
		<-ctx.Done()
		if errors.Is(redlock.FromContext(ctx).Err(), redlock.ErrLost) {
			s.setKey(s.prefix()+key, unknown)
		}
		return nil
	})
}

// closing records one call to Close.
type closing struct {
	history.Span
	err error
}

// shutDown tells the callers to release their leases, and closes the locker after lead.
func (s *service) shutDown(lead time.Duration) (c closing) {
	s.closeAt = time.Now().Add(lead)
	s.stop()
	time.Sleep(lead)
	s.note("process %d calls Close", s.id)
	c.From = s.now()
	c.err = s.close()
	c.Until = s.now()
	s.note("Close of process %d returns %v", s.id, c.err)
	return c
}

// searchKeys checks which of a service's keys are still on the nodes after Close.
func (s *service) searchKeys(c closing) {
	// Close waits at most five seconds, and a release takes up to three round trips. Close is itself
	// recorded as an obstacle, so check the moment just before it. The weather does not change while it
	// runs.
	wasAnswered := s.history.Answering(s.id, history.Span{From: c.From - 1, Until: c.From - 1}, min(s.ttl/6, 5*time.Second/4))
	copies := make(map[string]int)
	s.keysMu.Lock()
	defer s.keysMu.Unlock()
	for _, n := range s.nodes {
		for _, key := range n.Keys() {
			value, err := n.Get(key)
			if err != nil || !strings.HasPrefix(key, s.prefix()) {
				continue
			}
			if s.keys[key] == undone && protocol.Value(value).Ticket() && c.err == nil {
				s.broken("Close waits for the undo of a Detach: it has returned nil, and %s keeps a ticket for %s for %v", n.Name, key, n.TTL(key))
			}
			copies[key]++
			if copies[key] != len(s.nodes)/2+1 {
				continue
			}
			switch state := s.keys[key]; {
			case state != longLived && c.err == nil:
				s.broken("Close says if it leaves a key: it has returned nil, and a majority keeps %s for %v", key, n.TTL(key))
			case state == owed && wasAnswered:
				s.broken("Close waits for a majority that answers: a majority keeps %s for %v: %v", key, n.TTL(key), c.err)
			}
		}
	}
}
