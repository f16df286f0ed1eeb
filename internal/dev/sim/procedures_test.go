package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// maxTTLs are the MaxTTL values used by a site's deployment and clients. They are far apart, so that
// a restart wait based on the wrong one is noticeable.
var maxTTLs = []time.Duration{time.Second, 3 * time.Second, 9 * time.Second}

// site is a simulation in which an operator follows docs/operations.md, and only the faults that this
// page allows can occur. The simulation's nodes field holds all servers, and its given field holds
// those in the current list of nodes.
type site struct {
	*simulation
	r           *rand.Rand     // this group of fields is owned by the operator's goroutine
	durable     bool           // all nodes are marked durable and are writing their append-only files
	stopped     []*memory.Node // servers that are not running
	unsaved     []*memory.Node // nodes whose append-only files are off
	told        string         // the output of nodes set during the last change
	dead        []*process     // processes whose machine has failed
	skewed      bool           // the servers' clocks differ by minutes
	snapshotTTL time.Duration  // the deployment's MaxTTL when the last snapshot was taken
	lateness    *lateness      // applies to the running commands; nil if no requests are delayed
	// breaks are the periods in which fencing tokens need not increase if the clocks are skewed (A6).
	breaks []history.Span

	leastTTL  atomic.Int64 // the smallest MaxTTL that a client may use (A5)
	troubles  atomic.Int64 // incremented when a fault starts and ends, so it is odd during a fault
	ledger    ledger
	late      lateRequests
	witnesses sync.WaitGroup
}

// newSite generates a random site. It must be called inside a synctest bubble.
func newSite(t *testing.T, seed uint64) *site {
	w := &simulation{t: t, seed: seed, start: time.Now(), maxTTL: maxTTLs[0], forgets: true, moves: true}
	s := &site{simulation: w, r: w.random(0), skewed: seed%4 == 0}
	w.calm.Store(true)
	w.ahead = time.Duration(s.r.IntN(3)-1) * 2 * time.Minute
	for i := range 6 {
		n := w.newNode(i)
		off := upTo(s.r, w.maxTTL/4)
		if s.skewed {
			off = upTo(s.r, 30*time.Second) - time.Duration(s.r.IntN(3)/2)*(2*time.Minute+upTo(s.r, 5*time.Minute))
		}
		n.SetAhead(w.ahead + off)
		w.nodes = append(w.nodes, n)
	}
	w.given = s.drawNodes(pick(s.r, 1, 3, 3, 5), nil, w.nodes)
	for w.given == nil {
		w.given = s.drawNodes(1, nil, w.nodes)
	}
	s.listTTL = pick(s.r, maxTTLs[0], maxTTLs[0], maxTTLs[1])
	s.leastTTL.Store(int64(s.listTTL))
	s.note("init %s --max-ttl %v", names(w.given), s.listTTL)
	s.init(members.Setup{IsNew: true})
	for i := range 3 {
		w.processes = append(w.processes, new(atomic.Pointer[process]))
		w.processes[i].Store(s.launch(i+1, s.r))
	}
	return s
}

// drawNodes returns a list of the given size, consisting of the kept servers and a random choice of
// the others. No clock in the list is too far ahead of the rest, so all of its nodes can grant locks
// (R5). It returns nil if it finds no such list.
func (s *site) drawNodes(size int, kept, others []*memory.Node) []*memory.Node {
	for range 10 {
		list := slices.Concat(kept, shuffled(s.r, others))
		if len(list) >= size && !isAhead(list[:size]) {
			return list[:size]
		}
	}
	return nil
}

// isAhead reports whether any node's clock is too far ahead of the others.
func isAhead(nodes []*memory.Node) bool {
	shown := clocks(nodes)
	return shown[len(shown)-1].Sub(shown[(len(shown)-1)/2]) > schema.MaxAhead
}

// clocks returns the current time on each node's clock, sorted.
func clocks(nodes []*memory.Node) (shown []time.Time) {
	for _, n := range nodes {
		shown = append(shown, n.Now())
	}
	slices.SortFunc(shown, time.Time.Compare)
	return shown
}

// launch starts a process with random settings and addresses that satisfy the assumptions: a MaxTTL
// no shorter than the deployment's (A5), and the addresses of at least a majority of the nodes (A4).
func (s *site) launch(id int, r *rand.Rand) *process {
	least := time.Duration(s.leastTTL.Load())
	cfg := redlock.Config{
		MaxTTL:      max(least, pick(r, maxTTLs...)),
		NodeTimeout: pick(r, 100*time.Millisecond, timeout, redlock.DefaultNodeTimeout, time.Second),
		NoRenew:     r.IntN(4) == 0,
	}
	cfg.TTL = pick(r, cfg.MaxTTL, least, least*2/3).Truncate(time.Millisecond)
	given := shuffled(r, s.list())
	if r.IntN(2) == 0 {
		given = given[:len(given)/2+1]
	}
	return s.openAt(given, id, cfg, r)
}

// run performs several procedures, each followed by a fault, while clients are locking.
func (s *site) run() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	var all sync.WaitGroup
	for i, p := range s.processes {
		c := &client{simulation: s.simulation, id: i + 1, process: p, r: s.random(uint64(i + 1))}
		all.Go(func() { c.work(ctx) })
		all.Go(func() { s.contend(ctx, len(s.processes)+c.id, p) })
	}
	all.Go(func() { s.useLongKeys(ctx, s.random(100)) })
	all.Go(func() { s.watch(ctx, s.random(101)) })
	if s.seed%4 == 1 {
		for _, n := range s.nodes {
			all.Go(func() { s.slew(ctx, n) })
		}
	}
	s.probe(0)
	for range 3 {
		s.step(procedures)
		s.step(faults)
	}
	s.witnesses.Wait()
	stop()
	all.Wait()
	if !s.failed() {
		s.settle(s.r)
	}
	for _, p := range s.processes {
		_ = p.Load().close()
	}
	for _, p := range s.dead {
		_ = p.close()
	}
	s.tally.simulated = s.now()
	s.judge()
}

// step performs a random applicable action, unless a guarantee has already been violated.
func (s *site) step(actions []func(*site) bool) {
	time.Sleep(upTo(s.r, s.listTTL))
	for !s.failed() && !pick(s.r, actions...)(s) {
	}
	s.deliverLate()
	s.audit()
}

// fork returns a random source for use by a goroutine other than the operator's.
func (s *site) fork() *rand.Rand { return s.random(s.r.Uint64()) }

// contend makes a process continuously compete for one key and hold it for a long time, so that every
// fault occurs while there is a holder and there are waiters.
func (s *site) contend(ctx context.Context, id int, current *atomic.Pointer[process]) {
	r := s.random(uint64(id))
	for timing.Sleep(ctx, 10*time.Millisecond) {
		p := current.Load()
		undisturbed := s.undisturbed(p)
		call := workload.Call{Strategy: workload.Lock, Keys: []string{"steady"}, Release: unlockAndWait}
		call.Use = func(h *workload.Holding) {
			s.count(&s.tally.locks)
			h.Keep(ctx, time.Duration(2+r.IntN(8))*h.Lease.TTL()/4)
			a := h.Attempt
			expired := p.cfg.NoRenew && a.Ended >= a.Trusted
			if a.Lost && !expired && undisturbed() {
				s.broken("holders keep their leases on healthy nodes: %v, since %v: %v", p, a.Returned, h.Lease.Err())
			}
		}
		waiting, cancel := context.WithCancel(ctx)
		stop := context.AfterFunc(p.replaced, cancel)
		err := p.caller(id, r).Lock(waiting, call)
		stop()
		cancel()
		if err != nil {
			timing.Sleep(ctx, time.Second)
		}
	}
}

// watch periodically checks that a free key can be locked whenever no fault is active, regardless of
// what the operator is doing. It runs until ctx is canceled.
func (s *site) watch(ctx context.Context, r *rand.Rand) {
	for timing.Sleep(ctx, upTo(r, 4*time.Second)) {
		p := pick(r, s.processes...).Load()
		undisturbed := s.undisturbed(p)
		limited, cancel := context.WithTimeout(context.Background(), slack)
		lease, err := p.locker.Lock(limited, fmt.Sprint("watched/", s.now()))
		if err != nil && undisturbed() {
			s.broken("clients go on during a procedure: %v: %v", p, err)
		}
		_ = lease.Unlock(limited)
		cancel()
	}
}

// undisturbed returns a function that reports whether no fault has been active since this call and p
// is still running.
func (s *site) undisturbed(p *process) func() bool {
	troubles := s.troubles.Load()
	return func() bool { return troubles%2 == 0 && troubles == s.troubles.Load() && p.replaced.Err() == nil }
}

// slack is how long clients and commands may need to notice that nodes grant locks.
const slack = 3 * time.Second

// restartWait returns how long a restart wait takes on the slowest clock.
func restartWait(maxTTL time.Duration) time.Duration {
	return onSlowestClock(maxTTL + clock.Drift(maxTTL))
}

// onSlowestClock returns how long the slowest clock takes to advance by d.
func onSlowestClock(d time.Duration) time.Duration { return time.Duration(float64(d) / (1 - drift)) }

// probe checks that every existing process, and a newly started one, can lock a free key within the
// given time.
func (s *site) probe(within time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), within+slack)
	defer cancel()
	processes := []*process{s.launch(len(s.processes)+1+s.r.IntN(2), s.r)}
	defer processes[0].close()
	for _, p := range s.processes {
		processes = append(processes, p.Load())
	}
	var all sync.WaitGroup
	for _, p := range processes {
		all.Go(func() {
			lease, err := p.locker.Lock(ctx, fmt.Sprint("free/", p.id, "/", s.now()))
			if err != nil {
				s.broken("locks can be had again within %v: %v: %v", within, p, err)
			}
			_ = lease.Unlock(ctx)
		})
	}
	all.Wait()
}

// judge checks the clients' history for mutual exclusion and increasing fencing tokens.
func (s *site) judge() {
	check := func(attempts []history.Attempt, promises ...string) {
		h := history.History{Attempts: attempts, Drift: clock.Drift(s.maxTTL), Need: map[string]int{"exclusion": 0, "fences": 0}}
		for _, r := range h.Check().Results {
			for _, problem := range r.Problems {
				if slices.Contains(promises, r.Name) {
					s.broken("%s: %s: %s", r.Name, r.Promise, problem.Text)
				}
			}
		}
	}
	check(s.history.Attempts, "exclusion", "notice")
	if !s.skewed {
		s.breaks = nil
	}
	var from time.Duration
	for _, next := range append(s.breaks, history.Span{From: s.now() + 1}) {
		outside := func(a history.Attempt) bool { return a.Called < from || a.Returned >= next.From }
		check(slices.DeleteFunc(slices.Clone(s.history.Attempts), outside), "fences")
		from = next.Until
	}
}

// names formats the servers for the event log, using the last octet of each address.
func names(nodes []*memory.Node) string {
	var digits []string
	for _, n := range nodes {
		digits = append(digits, strings.TrimSuffix(strings.TrimPrefix(n.Name, "10.0.0."), ":6379"))
	}
	slices.Sort(digits)
	return "{" + strings.Join(digits, ",") + "}"
}

func pick[T any](r *rand.Rand, all ...T) T { return all[r.IntN(len(all))] }

func shuffled[T any](r *rand.Rand, all []T) []T {
	all = slices.Clone(all)
	r.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

func upTo(r *rand.Rand, d time.Duration) time.Duration { return time.Duration(r.Int64N(int64(d))) }
