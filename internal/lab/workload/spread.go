package workload

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/redlock"
)

// Member is one run of a Spreader.
type Member struct {
	Prefix  string
	MaxKeys int           // as in redlock.SpreadConfig
	WarmUp  time.Duration // as in redlock.SpreadConfig
	// Crashes is set if the member's process will be killed during the warm-up.
	Crashes bool
	// AfterLoss is called when a function's lease was lost and its record has ended. The function
	// hangs for as long as AfterLoss takes. It may be nil.
	AfterLoss func(r *rand.Rand)
	List      func(context.Context) ([]string, error)
	// Serve is the callback for one key. It returns when ctx is done or it has done enough.
	Serve func(ctx context.Context, h *Holding) error
	// Linger is the longest time that the callback keeps running after Serve returns. No other owner may
	// begin during that time.
	Linger time.Duration
	// Record is called when the membership begins, and again with its end time when ctx is done or
	// Spread returns.
	Record func(history.Member)
}

// Spread shares the keys of a list with other clients until ctx is canceled, and returns Spread's
// error. It records each call of the function as an attempt.
func (c *Client) Spread(ctx context.Context, m Member) error {
	member := history.Member{Client: c.Number, Process: c.Process, MaxKeys: m.MaxKeys, Crashes: m.Crashes}
	member.From = c.Now()
	m.Record(member)

	// The membership must be over in the record before any key is given up, or that key would seem to lack an owner.
	staying, stop := context.WithCancel(context.WithoutCancel(ctx))
	leave := sync.OnceFunc(func() {
		member.Until = c.Now()
		m.Record(member)
		stop()
	})
	defer leave()
	defer context.AfterFunc(ctx, leave)()

	var mu sync.Mutex // guards c.Random
	serve := func(ctx context.Context, key string) (err error) {
		mu.Lock()
		owner := c.Fork()
		mu.Unlock()

		a := history.Attempt{Client: c.Number, Process: c.Process, Keys: []string{m.Prefix + key}, Spread: true}
		a.Called = c.Now()
		owner.use(ctx, a, redlock.FromContext(ctx), func(h *Holding) {
			err = m.Serve(ctx, h)
			h.linger(time.Duration(owner.Random.Int64N(int64(m.Linger))))
		})

		if m.AfterLoss != nil && errors.Is(redlock.FromContext(ctx).Err(), redlock.ErrLost) {
			m.AfterLoss(owner.Random)
		}
		return err
	}

	spreader, err := c.Locker.NewSpreader(redlock.SpreadConfig{
		Prefix: c.Prefix + m.Prefix, List: m.List, Serve: serve, MaxKeys: m.MaxKeys, WarmUp: m.WarmUp,
	})
	if err != nil {
		return err
	}
	return spreader.Run(staying)
}

// linger keeps a Spread callback running for d. Only the loss of its lease ends the record sooner. If
// the lease ends in another way, the callback must keep its key for as long as the lease was valid.
func (h *Holding) linger(d time.Duration) {
	c := h.client
	end := c.Now() + d
	h.Keep(context.Background(), d)
	time.Sleep(end - c.Now())
	if h.Attempt.Ended != 0 && !errors.Is(h.Lease.Err(), redlock.ErrLost) {
		h.Attempt.Ended = max(h.Attempt.Ended, min(c.Now(), h.Attempt.Trusted))
		h.Attempt.Lost = false
		h.Attempt.Seen = 0
	}
}

// Random returns the random source for the goroutine that holds the lease.
func (h *Holding) Random() *rand.Rand { return h.client.Random }
