package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file creates and uses a site's long-lived keys, and checks them against the guarantees in the
// [ledger].

// Prefixes for long-lived keys.
const (
	ticketKeys = "ticket/"
	jobKeys    = "job/"
)

// useLongKeys creates tickets, runs jobs, and uses both, concurrently with the operator, until ctx is
// canceled. Each action runs either in a long-running process or in one that exits afterwards, like a
// command. A command may be cut off from one node, which then misses its writes.
func (s *site) useLongKeys(ctx context.Context, r *rand.Rand) {
	for i := 0; timing.Sleep(ctx, exponential(r, time.Duration(s.leastTTL.Load()))); i++ {
		p := pick(r, s.processes...).Load()
		command := r.IntN(2) == 0
		if command {
			p = s.launch(r.IntN(2), r)
			if list := s.list(); len(list) > 2 && r.IntN(2) == 0 {
				p.linkTo(pick(r, list...)).SetFault(memory.Cut)
			}
		}
		lasts := pick(r, time.Hour, time.Hour, 20*time.Second)
		switch r.IntN(4) {
		case 0:
			s.makeTicket(p, fmt.Sprint(ticketKeys, i), lasts, func() {})
		case 1:
			s.runJob(p, fmt.Sprint(jobKeys, i), lasts, upTo(r, p.cfg.TTL))
		default:
			keys, done := s.ledger.take(1, r)
			for _, k := range keys {
				s.try(p, k, r, false)
			}
			done()
		}
		if command {
			_ = p.close()
		}
	}
}

// makeTicket locks a key, calls locked, and detaches the lease into a ticket.
func (s *site) makeTicket(p *process, key string, lasts time.Duration, locked func()) {
	written := s.ledger.writing()
	lease, err := p.locker.TryLock(context.Background(), key)
	if err != nil {
		return
	}
	locked()
	p.hasTickets.Store(true)
	k := &longKey{key: key, until: time.Now().Add(lasts)}
	if k.ticket, err = lease.DetachFor(context.Background(), lasts); err == nil {
		written(k, s.nodes, s.list())
		s.count(&s.tally.longKeys)
		s.note("%s of %v is on %s", key, p, names(k.showing(s.nodes, anyValue)))
	}
}

func (s *site) runJob(p *process, key string, atLeast, takes time.Duration) {
	written := s.ledger.writing()
	p.hasTickets.Store(true) // Close treats a long job's key like a ticket.
	k := &longKey{key: key, job: true, until: time.Now().Add(atLeast)}
	err := p.locker.Once(context.Background(), key, atLeast, func(ctx context.Context) error {
		timing.Sleep(ctx, takes)
		return nil
	})
	if err == nil {
		written(k, s.nodes, s.list())
		s.count(&s.tally.longKeys)
		s.note("%s of %v is on %s", key, p, names(k.showing(s.nodes, anyValue)))
	}
}

// settle checks all long-lived keys. The nodes must be healthy.
func (s *site) settle(r *rand.Rand) {
	p := s.launch(0, r)
	defer p.close()
	keys, done := s.ledger.take(100, r)
	defer done()
	for _, k := range keys {
		s.try(p, k, r, true)
	}
}

// try checks that nobody can lock a long-lived key, and that its ticket works exactly once. Calls are
// allowed to fail unless healthy is true.
func (s *site) try(p *process, k *longKey, r *rand.Rand, healthy bool) {
	ctx := context.Background()
	lease, err := p.locker.TryLock(ctx, k.key)
	if err == nil && s.ledger.state(k).blocksOthers() {
		s.broken("tickets and finished jobs stay for their time: %v got %s, which is on %s", p, k.key, names(k.showing(s.nodes, anyValue)))
	}
	_ = lease.Unlock(ctx)
	if k.job {
		return
	}
	p.hasTickets.Store(true)
	before := s.ledger.state(k)
	if len(before.spent) > 0 {
		spent := pick(r, before.spent...)
		lease, err := p.locker.Resume(ctx, spent)
		if err == nil {
			if !slices.Contains(s.ledger.state(k).revived, spent) {
				s.broken("a used ticket never works again: %v got %s", p, k.key)
			}
			s.ledger.update(func() { k.lost = true }) // the key is unlocked below
		}
		_ = lease.Unlock(ctx)
	}
	if before.used {
		return
	}
	what, err := s.useTicket(p, k, r)
	s.note("%s is %s by %v, and is on %s: %v", k.key, what, p, names(k.showing(s.nodes, anyValue)), err)
	after, gone := s.ledger.state(k), errors.Is(err, redlock.ErrLost)
	switch failed := err != nil && !errors.Is(err, errNotSaved); {
	case !failed || !after.stays():
	case gone && after.doubt && what != unlocked:
		s.count(&s.tally.doubts)
		if healthy {
			s.unlockInDoubt(p, k)
		}
	case healthy || gone:
		s.broken("a ticket works for its time: %v: %v", p, err)
	}
}

// unlockInDoubt checks that a ticket that can no longer be resumed still unlocks its key. The nodes
// must be healthy.
func (s *site) unlockInDoubt(p *process, k *longKey) {
	ctx, cancel := context.WithTimeout(context.Background(), slack)
	defer cancel()
	_, unlockErr := p.locker.UnlockTicket(ctx, k.ticket)
	s.ledger.update(func() { k.spent, k.used = append(k.spent, k.ticket), true })
	lease, err := p.locker.Lock(ctx, k.key)
	if err != nil {
		s.broken("a ticket in doubt unlocks its key: %v: %v, and then %v", p, unlockErr, err)
	}
	_ = lease.Unlock(ctx)
}

// unlocked is what useTicket returns for UnlockTicket.
const unlocked = "unlocked"

// useTicket performs a random operation on a ticket, and records the result in the ledger.
func (s *site) useTicket(p *process, k *longKey, r *rand.Rand) (what string, err error) {
	ctx := context.Background()
	written := s.ledger.writing()
	spend := func(next string) {
		s.ledger.update(func() {
			k.spent = append(k.spent, k.ticket)
			k.ticket = next
			k.used = next == ""
		})
	}
	giveUp := func() { s.ledger.update(func() { k.lost = true }) }
	switch r.IntN(4) {
	case 0:
		lease, err := p.locker.Resume(ctx, k.ticket)
		if err == nil {
			spend("")
			_ = lease.Unlock(ctx)
		}
		return "resumed", err
	case 1:
		lease, err := p.locker.Resume(ctx, k.ticket)
		if err == nil && lease.Return(ctx) != nil {
			giveUp()
		} else if err == nil {
			written(k, s.nodes, s.list())
		}
		return "resumed and returned", err
	case 2:
		next, err := p.locker.ExtendTicket(ctx, k.ticket, redlock.Extension{For: time.Second, Save: pick(r, nil, failToSave)})
		if err == nil {
			spend(next.Text)
			written(k, s.nodes, s.list())
		}
		return "extended", err
	}
	_, err = p.locker.UnlockTicket(ctx, k.ticket)
	if err == nil {
		spend("")
	} else if !errors.Is(err, redlock.ErrLost) { // some nodes may have released it
		giveUp()
	}
	return unlocked, err
}

// audit inspects the nodes between operator commands, and checks that they store all required
// long-lived keys. A client would notice a missing copy only after another fault.
func (s *site) audit() {
	for _, state := range s.ledger.states() {
		k := state.then
		if !k.stays() || k.busy || s.failed() {
			continue
		}
		have := k.showing(s.given, anyValue)
		if lack := except(among(k.exact, s.given), have); len(lack) > 0 || !isMajority(have, s.given) {
			s.broken("nodes keep tickets and finished jobs: %s is on %s of %s, and must be on a majority and on %s",
				k.key, names(have), names(s.given), names(k.exact))
		}
	}
}

// checkTold checks that the operator's command reported every key that a repair keeps locked in place
// of its ticket. before holds the key states when the command started.
func (s *site) checkTold(before []keyState, told string) {
	for _, state := range before {
		k := s.ledger.state(state.now)
		untouched := !state.then.busy && k.uses == state.then.uses
		inDoubt := isMajority(k.showing(s.given, protocol.Value.DoubtNote), s.given) && !k.job
		if k.stays() && untouched && inDoubt && !strings.Contains(told, strconv.Quote(k.key)) {
			s.broken("the operator is told of a ticket in doubt: %s is not in %q", k.key, told)
		}
	}
}
