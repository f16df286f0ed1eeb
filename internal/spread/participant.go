package spread

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/spread/assign"
)

// participant represents this process in the group that shares the keys. With each heartbeat it
// reports its capacity and receives the other participants' reports. All participants compute the
// same assignment from the same reports and keys, so no leader is needed.
//
// Heartbeats are sent at a fixed interval, without waiting for replies to earlier ones. Otherwise a
// slow link could stretch the interval until the previous heartbeat expired.
type participant struct {
	*Config
	id     string
	active context.Context // canceled when the participant must leave
	warmAt time.Time       // when the warm-up is over
	pool   *pool
	lister *lister
	search *orphanSearch

	answers  chan answer
	awaiting sync.WaitGroup             // tracks one goroutine per heartbeat in flight
	state    atomic.Pointer[GroupState] // the latest state; written by the goroutine that called Run
	// listedElsewhere is the number of keys that another participant lists while checkEmptyList is
	// reporting a problem, and 0 otherwise.
	listedElsewhere atomic.Int64

	// The remaining fields are owned by the goroutine that called Run.
	list       *keyList // nil until the lister has delivered a list
	sent       uint64   // the sequence number of the last heartbeat
	answered   uint64   // the sequence number of the heartbeat that produced state
	answeredAt time.Time
	// healthySince is the start of the current run of error-free states. It is zero during an outage.
	healthySince time.Time
	warming      bool                 // the heartbeat that produced state was sent during the warm-up
	assigned     []assign.Participant // the participants from which the pool's claims were computed
	atJoin       []assign.Participant // see recordAtJoin; sorted by ID
	listPassed   bool                 // see checkEmptyList
	shortage     shortage
}

// answer is the result of one heartbeat.
type answer struct {
	GroupState
	sequence uint64
	sentAt   time.Time
}

var errNoAnswer = errors.New("no heartbeat has been acknowledged by a majority of the nodes")

func newParticipant(active context.Context, cfg *Config) *participant {
	p := &participant{
		Config:  cfg,
		id:      protocol.NewProcess(),
		active:  active,
		warmAt:  time.Now().Add(cmp.Or(cfg.WarmUp, cfg.Locks.TTL())),
		pool:    newPool(active, cfg),
		lister:  newLister(cfg),
		answers: make(chan answer),
	}
	p.search = &orphanSearch{Config: cfg, pool: p.pool}
	p.state.Store(&GroupState{Err: errNoAnswer})
	return p
}

// heartbeatTTL returns how long a heartbeat is valid. A dead participant's heartbeat expires before
// its leases do, so the other participants are already waiting when its keys become free.
func (p *participant) heartbeatTTL() time.Duration { return p.Locks.TTL() / 2 }

// takePart sends heartbeats and handles the replies until the participant must leave. A process
// without a list sends no heartbeats, because any keys assigned to it would remain unowned.
func (p *participant) takePart(ctx context.Context) {
	defer p.awaiting.Wait()
	due := time.NewTimer(p.heartbeatInterval())
	defer due.Stop()
	for {
		select {
		case <-p.active.Done():
			return
		case list := <-p.lister.lists:
			if p.list == nil {
				due.Reset(0)
			}
			p.list = list
			p.assign()
		case <-due.C:
			due.Reset(p.heartbeatInterval())
			if p.state.Load().Known && time.Since(p.answeredAt) > p.heartbeatTTL() {
				p.apply(answer{GroupState: GroupState{Err: errNoAnswer, Kind: errNoAnswer.Error()}})
			}
			if p.list != nil {
				p.heartbeat(p.active, p.heartbeatTTL())
			}
			p.observe(ctx)
		case a := <-p.answers:
			if p.accept(a) && p.active.Err() == nil {
				p.apply(a)
			}
		}
	}
}

// heartbeat sends the participant's report. The answer is delivered on p.answers unless ctx is
// canceled first. It is awaited for a full TTL, because slow nodes can keep a lease alive for that
// long.
func (p *participant) heartbeat(ctx context.Context, ttl time.Duration) {
	p.sent++
	state := p.state.Load()
	own := p.pool.report(slices.ContainsFunc(state.Participants, isWarming))
	own.ID, own.Sequence = p.id, p.sent
	own.List, own.Listed = p.list.digest, len(p.list.keys)
	own.Warming = time.Now().Before(p.warmAt)
	// The other participants do not search for orphans while a participant reports Starting. A
	// participant that cannot lock would block their search indefinitely.
	if state.Known && state.Err != nil {
		own.Starting = false
	}
	a := answer{sequence: p.sent, sentAt: time.Now()}
	useful, cancel := context.WithTimeout(ctx, p.Locks.TTL())
	await := p.Locks.Heartbeat(useful, own, ttl)
	p.awaiting.Go(func() {
		defer cancel()
		a.GroupState = await()
		select {
		case p.answers <- a:
		case <-ctx.Done():
		}
	})
}

// accept reports whether an answer is the newest so far, and records it if so. Answers can arrive out
// of order, because several heartbeats may be in flight.
func (p *participant) accept(a answer) bool {
	if a.sequence < p.answered {
		return false
	}
	// After a long gap, the other participants' heartbeats may have expired. That is an outage even if
	// this heartbeat was sent before the locker noticed it.
	if time.Since(p.answeredAt) > p.heartbeatTTL()-2*p.heartbeatInterval() {
		p.healthySince = time.Time{}
	}
	p.answered, p.answeredAt = a.sequence, time.Now()
	return true
}

// apply updates the pool's claims from a heartbeat's answer.
//
// The first state after startup or after an outage is not trusted, because other participants may be
// about to appear. By the next heartbeat they also know about this participant, and are ready to hand
// off keys when it asks for them.
func (p *participant) apply(a answer) {
	if a.Known {
		p.checkEmptyList(a.Participants)
	}
	p.logTrouble(p.state.Swap(&a.GroupState), &a.GroupState)
	switch {
	case a.Err != nil:
		p.healthySince = time.Time{}
	case p.healthySince.IsZero():
		p.healthySince = time.Now()
	}
	trusted := a.Err == nil && a.sentAt.Sub(p.healthySince) >= p.heartbeatInterval()/10
	// Participants that start together finish warming up together, but the first state after the
	// warm-up still shows the others as warming up. An assignment based on that state would claim all
	// of their keys.
	warming := a.sentAt.Before(p.warmAt)
	justWarm := p.warming && !warming && p.assigned != nil
	p.warming = warming
	if warming {
		p.recordAtJoin(a.Participants)
	}
	participantsChanged := !claimAlike(a.Participants, p.assigned)
	if trusted && !justWarm && participantsChanged {
		p.assigned = a.Participants
		p.assign()
	}
	p.pool.allow(trusted)
	p.search.schedule(trusted, a.Participants, p.list)
}

// checkEmptyList keeps a new process unready while its list is empty and another participant's is
// not. The failing readiness probe then halts the rollout of a release that cannot find the keys.
// Once the check has passed it is not repeated, because one process with an outdated list would
// otherwise make all the others unready.
func (p *participant) checkEmptyList(participants []assign.Participant) {
	if p.listPassed {
		return
	}
	most := 0
	if len(p.list.keys) == 0 {
		for _, other := range participants {
			most = max(most, other.Listed)
		}
	}
	p.listedElsewhere.Store(int64(most))
	p.listPassed = most == 0
}

// recordAtJoin records the participants seen before the first assignment, and tracks the keys that
// they hold. [assign.Claims] needs those keys after such a participant has left and its report is no
// longer available.
func (p *participant) recordAtJoin(participants []assign.Participant) {
	byID := func(p assign.Participant, id string) int { return cmp.Compare(p.ID, id) }
	for _, other := range participants {
		if i, found := slices.BinarySearchFunc(p.atJoin, other.ID, byID); found {
			p.atJoin[i].Held = other.Held
		} else if p.assigned == nil {
			p.atJoin = slices.Insert(p.atJoin, i, other)
		}
	}
}

func isWarming(p assign.Participant) bool { return p.Warming }

// claimAlike reports whether two lists of reports produce the same claims. Whether a participant is
// full matters only if some key is refused.
func claimAlike(a, b []assign.Participant) bool {
	someRefuses := slices.ContainsFunc(a, assign.Participant.RefusesAny)
	return slices.EqualFunc(a, b, func(x, y assign.Participant) bool {
		sameRoom := !someRefuses || x.IsFull() == y.IsFull()
		return x.ID == y.ID && x.Capacity.Equal(y.Capacity) && sameRoom
	})
}

// logTrouble logs each new reason that the process cannot take new keys, and logs when it recovers.
func (p *participant) logTrouble(before, now *GroupState) {
	if now.Kind == before.Kind {
		return
	}
	if now.Err != nil {
		p.Logger.Warn("redlock: spread: not accepting new keys", "prefix", p.Prefix, "reason", now.Err.Error())
	} else {
		p.Logger.Info("redlock: spread: accepting new keys again", "prefix", p.Prefix)
	}
}

// assign computes a claim for each listed key and passes the claims to the pool.
func (p *participant) assign() {
	claims := make(map[string]assign.Claim, len(p.list.keys))
	for k, claim := range assign.Claims(p.list.keys, p.assigned, p.atJoin, p.id) {
		claims[p.list.keys[k]] = claim
	}
	p.pool.assign(claims)
}

// observe reports the current key distribution to the observer.
func (p *participant) observe(ctx context.Context) {
	share, unlisted := p.pool.collect()
	participants := p.state.Load().Participants
	share.Members = len(participants)
	share.ListFailing = p.lister.status.Load().err != nil
	if p.list != nil {
		share.Listed = len(p.list.keys)
	}
	if len(participants) > 0 {
		// Use the pool's own count. It is more recent than this participant's report, and a participant
		// that is leaving has no report.
		owned := share.Owned - unlisted
		for _, other := range participants {
			if other.ID != p.id {
				owned += other.Owned
			}
		}
		share.Unowned = max(share.Listed-owned, int(p.search.found.Load()))
		if p.active.Err() == nil {
			p.shortage.log(p.Config, share, time.Now())
		}
	}
	p.Observe(ctx, share)
}

// ready returns an error if the process cannot take keys. List failures after the first success are
// ignored, because the last list stays in effect and the failure would make every replica unready at
// once.
func (p *participant) ready() error {
	if p.active.Err() != nil {
		return errors.New("this process is handing off its keys")
	}
	if list := p.lister.status.Load(); !list.known {
		return fmt.Errorf("no key list yet: %w", list.err)
	}
	if err := p.state.Load().Err; err != nil {
		return err
	}
	if listed := p.listedElsewhere.Load(); listed > 0 {
		return fmt.Errorf("this process's key list is empty, but another process lists %d", listed)
	}
	return p.pool.broken()
}

// handOff deregisters the participant and waits until other participants have requested all of its
// keys. It gives up if no participants remain, or if no key is requested for a third of the TTL.
func (p *participant) handOff(ctx context.Context) {
	p.pool.leave()
	if p.sent == 0 {
		return // never registered as a participant
	}
	defer p.awaiting.Wait()
	leaving, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	due := time.NewTicker(p.heartbeatInterval() / 4)
	defer due.Stop()
	p.heartbeat(leaving, 0)
	kept, progress := p.pool.offered(), time.Now()
	for time.Since(progress) <= p.Locks.TTL()/3 {
		select {
		case <-p.Open.Done():
			return
		case <-due.C:
			p.heartbeat(leaving, 0)
			p.observe(ctx)
		case a := <-p.answers:
			if p.accept(a) {
				p.state.Store(&a.GroupState)
			}
			if alone := a.Known && len(a.Participants) == 0; alone || p.pool.offered() == 0 {
				return
			}
		}
		if now := p.pool.offered(); now < kept {
			kept, progress = now, time.Now()
		}
	}
}

// drain stops all tasks and waits for them. It keeps calling the observer in the meantime, so that a
// function that does not return shows up in the log and the metrics.
func (p *participant) drain(ctx context.Context) {
	p.state.Store(&GroupState{Err: errNotRunning})
	drained := make(chan struct{})
	go func() {
		defer close(drained)
		p.pool.close()
	}()
	for {
		select {
		case <-drained:
			return
		case <-time.After(p.heartbeatInterval()):
			p.observe(ctx)
		}
	}
}
