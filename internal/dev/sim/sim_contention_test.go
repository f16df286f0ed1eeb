package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/workload"
	"github.com/quorumlock/quorumlock/redlock"
)

const (
	// prompt is how long a key may stay free while a process is waiting for it. It covers a reservation
	// for the distant process, whose round trips take 375 ms. A lost notification would take two
	// seconds.
	prompt = 3*375*time.Millisecond + 50*time.Millisecond
	// splitReservation is added if the nodes' clocks drift apart. The nodes may then order their queues
	// differently (queue.lua), and reserve the key for two nearby processes until a reservation expires.
	splitReservation = 200 * time.Millisecond
	// patient is how long a process may wait for its turn.
	patient = 5 * time.Second
)

// rush makes all processes contend for one key on healthy nodes, together with a distant process
// whose round trips take up to 250 ms. The distant process may also lock many other keys. The machine
// that they all run on may be paused beforehand.
func (w *simulation) rush(r *rand.Rand) {
	away := w.open(len(w.processes)+1, redlock.Config{TTL: w.maxTTL, MaxTTL: w.maxTTL, NodeTimeout: time.Second, Mode: w.mode()}, r)
	// The distant process's round must fit into a lease's window, and the TTL is at most the
	// deployment's MaxTTL. A round may take four round trips, because the grant and the confirmation
	// (R2) may each wait for a batch in flight. A round that does not fit is lost, and the key is
	// reserved a second time without being used.
	trip := min(250*time.Millisecond, w.listTTL/8)
	for _, link := range away.links {
		link.Slow(trip/2, trip)
	}
	defer w.obstruct(history.Obstacle{Kind: history.Slow, Process: away.id, RoundTrip: trip})()
	defer away.close()
	processes := []*process{away}
	for _, p := range w.processes {
		processes = append(processes, p.Load())
	}
	steady := r.IntN(2) == 0
	w.note("a rush begins, with a round trip of %v for process %d; clocks run at one rate: %v", trip, away.id, steady)
	longestFree := prompt
	switch {
	case w.plain: // It reads no clocks from the nodes.
	case steady:
		w.pauseMachine(processes, time.Second+time.Duration(r.Int64N(int64(w.maxTTL))))
	default: // the nodes' clocks run at different rates
		longestFree += splitReservation
		var clocks sync.WaitGroup
		defer clocks.Wait()
		slewed, end := context.WithCancel(context.Background())
		defer end()
		for _, n := range w.servers() {
			clocks.Go(func() { w.slew(slewed, n) })
		}
	}
	ctx, stop := context.WithTimeout(context.Background(), time.Minute)
	defer stop()
	var all sync.WaitGroup
	var mu sync.Mutex
	free := time.Now() // guarded by mu; when the key last became free
	turn := workload.Call{Strategy: workload.Lock, Keys: []string{"rush"}, Release: unlockAndWait}
	turn.Use = func(h *workload.Holding) {
		mu.Lock()
		took := h.Attempt.Returned - h.Attempt.Called
		waited := min(time.Since(free), took)
		mu.Unlock()
		if waited > longestFree || took > patient {
			w.stalled("process %d got a key after %v, which was free for %v; want %v and %v at most",
				h.Attempt.Process, took, waited, patient, longestFree)
		}
		h.Keep(context.Background(), 50*time.Millisecond)
		mu.Lock()
		free = time.Now()
		mu.Unlock()
	}
	for _, p := range processes {
		all.Go(func() {
			caller := p.caller(0, nil)
			for n := 0; ctx.Err() == nil; n++ {
				if p == away && n == 4 {
					stop()
					return
				}
				err := caller.Lock(ctx, turn)
				if err != nil && (p == away || ctx.Err() == nil) {
					w.stalled("process %d waited for its turn %d on healthy nodes: %v", p.id, n, err)
					return
				}
			}
		})
	}
	if r.IntN(4) == 0 {
		for i := range 400 {
			all.Go(func() {
				began := time.Now()
				lease, err := away.locker.Lock(context.Background(), fmt.Sprint("rush/", i))
				if took := time.Since(began); err != nil || took > 3*time.Second {
					w.stalled("one of many callers got %v after %v", err, took)
				}
				_ = lease.Unlock(context.Background())
			})
		}
	}
	all.Wait()
	if !w.plain {
		w.crowd(r, processes, steady)
	}
	time.Sleep(settled)
}

// crowd makes overlapping readers hold one key continuously, in every process except the first
// (distant) one. A writer in any process must still acquire the key, and the readers must resume
// afterwards. steady indicates that the nodes' clocks run at the same rate.
func (w *simulation) crowd(r *rand.Rand, processes []*process, steady bool) {
	const hold = 200 * time.Millisecond
	near := processes[1:]
	ctx, stop := context.WithCancel(context.Background())
	var readers sync.WaitGroup
	defer readers.Wait()
	defer stop()
	var reading atomic.Int64
	read := workload.Call{Strategy: workload.RLock, Keys: []string{"crowd"}, Release: unlockAndWait}
	read.Use = func(h *workload.Holding) {
		reading.Add(1)
		defer reading.Add(-1)
		h.Keep(context.Background(), hold)
	}
	for i := range 4 {
		p := near[i%len(near)]
		readers.Go(func() {
			time.Sleep(time.Duration(i) * hold / 4)
			for ctx.Err() == nil {
				if err := p.caller(0, nil).Lock(ctx, read); err != nil && ctx.Err() == nil {
					w.stalled("a reader of process %d failed on healthy nodes: %v", p.id, err)
					return
				}
			}
		})
	}
	time.Sleep(hold + upTo(r, hold))

	// A writer subscribes, joins the queues, waits for the current readers, and acquires the key. That
	// takes several round trips, each of which may wait for a batch in flight.
	writer := pick(r, processes...)
	limit := hold + 100*time.Millisecond
	if !steady {
		// When a process retries, a node whose clock is fast and far off moves it back in the queue by a
		// fifth of its wait. Readers that arrived just after the writer may therefore overtake it.
		limit += hold
	}
	if writer == processes[0] {
		limit += 2 * prompt
	}
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	write := workload.Call{Strategy: workload.Lock, Keys: read.Keys, Release: unlockAndWait}
	if err := writer.caller(0, nil).Lock(limited, write); err != nil {
		w.stalled("eager readers starve no writer: process %d waited for %v: %v", writer.id, limit, err)
	}
	for end := time.Now().Add(hold); reading.Load() < 4; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			w.stalled("readers go on together after a writer: %d of 4 hold the key", reading.Load())
			return
		}
	}
}

// unlockAndWait releases a lease, and waits until the nodes have answered.
func unlockAndWait(h *workload.Holding) { h.UnlockAndWait() }

// pauseMachine simulates pausing the processes' machine while each holds a lock, which makes its
// clocks fall behind. A process detects this from the nodes' next replies. From then on, it must not
// trust its lease for longer than a majority keeps the key.
func (w *simulation) pauseMachine(processes []*process, lost time.Duration) {
	try := func(p *process, key string) *redlock.Lease {
		began := time.Now()
		lock := p.locker.TryLock
		if p.cfg.NodeTimeout > timeout { // the distant process needs longer to detect the pause
			lock = p.locker.Lock
		}
		lease, err := lock(context.Background(), fmt.Sprint(key, p.id))
		if took := time.Since(began); err != nil || took > patient {
			w.broken("process %d, whose machine may have been paused for %v, got %v after %v", p.id, lost, err, took)
		}
		return lease
	}
	for _, n := range w.servers() {
		n.SetRate(1)
	}
	held := make([]*redlock.Lease, len(processes))
	for i, p := range processes { // each must know the nodes' clocks to distinguish a pause from drift
		held[i] = try(p, "held/")
	}
	time.Sleep(10 * time.Millisecond) // let all nodes reply
	w.ahead += lost
	w.mu.Lock()
	if w.job != nil { // the job's key also expires that much earlier
		w.job.until -= lost
	}
	w.mu.Unlock()
	for _, n := range w.servers() {
		n.SetAhead(time.Until(n.Now()) + lost)
	}
	for i, p := range processes {
		_ = try(p, "free/").Unlock(context.Background())
		var kept []time.Duration
		for _, n := range w.given {
			kept = append(kept, w.master(n).TTL(held[i].Key()))
		}
		slices.Sort(kept)
		if most := kept[(len(kept)-1)/2]; held[i].Left() > most {
			w.broken("process %d trusts its lease for %v after a pause of %v, and a majority keeps the key for %v", p.id, held[i].Left(), lost, most)
		}
		_ = held[i].Unlock(context.Background())
	}
}
