package workload

import (
	"context"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// newClient returns a client of one in-memory node. Call it in a synctest bubble.
func newClient(t *testing.T) (*Client, *memory.Node) {
	n := testutil.Server(t, "a:6379")
	l := testutil.Locker(t, redlock.Config{}, testutil.Options(n.Name, n.Connect))
	testutil.Must(t, l.SkipRestartWait(t.Context()))
	began := time.Now().Add(-time.Second)
	return &Client{
		Locker: l, Random: rand.New(rand.NewPCG(1, 1)), Record: func(history.Attempt) {},
		Now: func() time.Duration { return time.Since(began) },
	}, n
}

// A lease is renewed and then expires while its client is blocked. The record shows when it really expired,
// however long the call lasts.
func TestRenewalsAreRecordedDuringACall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, n := newClient(t)
		h := &Holding{Lease: testutil.Lock(t, client.Locker, "k"), client: client}

		var expired time.Duration
		_ = h.TrustDuring(func() error {
			time.Sleep(h.Lease.TTL() / 2)
			n.SetFault(memory.Hung)
			<-h.Lease.Done()
			expired = client.Now()
			time.Sleep(h.Lease.TTL())
			return nil
		})
		h.end()

		if a := h.Attempt; a.Trusted != expired || a.Ended != expired {
			t.Errorf("the lease was trusted until %v and ended at %v, but expired at %v", a.Trusted, a.Ended, expired)
		}
	})
}

// A pause after any reading of the clock leaves a true record, whether or not the lease outlives the pause.
func TestPauseAfterReadingTheClock(t *testing.T) {
	for _, pause := range []time.Duration{redlock.DefaultTTL / 2, redlock.DefaultTTL} {
		for pausedRead := range 8 {
			synctest.Test(t, func(t *testing.T) {
				client, n := newClient(t)
				now := client.Now
				lease := testutil.Lock(t, client.Locker, "k")
				n.SetFault(memory.Hung)
				expires := now() + lease.Left()

				reads := 0
				client.Now = func() time.Duration {
					at := now()
					if reads == pausedRead {
						time.Sleep(pause)
					}
					reads++
					return at
				}
				a := client.use(t.Context(), history.Attempt{}, lease, nil).Attempt

				isTrue := (a.Trusted == expires || a.Trusted == 0) && a.Lost == (a.Ended >= expires)
				if !isTrue {
					t.Errorf("a pause of %v after read %d: got %+v for a lease that expires at %v", pause, pausedRead, a, expires)
				}
			})
		}
	}
}

// The run's clock stops while the machine sleeps. A lease that expires meanwhile is not held afterward.
func TestLeaseExpiresDuringASleep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, n := newClient(t)
		now := client.Now
		var awoke time.Duration
		h := client.use(t.Context(), history.Attempt{}, testutil.Lock(t, client.Locker, "k"), func(*Holding) {
			n.SetFault(memory.Hung)
			time.Sleep(time.Hour)
			client.Now = func() time.Duration { return now() - time.Hour }
			awoke = client.Now()
			time.Sleep(time.Second) // The process is slow to notice.
		})

		if held := h.Attempt.Held(); held.Until > awoke {
			t.Errorf("the lease was held until %v, but had expired by %v", held.Until, awoke)
		}
	})
}

func TestTicketIsRecorded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, _ := newClient(t)
		var got history.Attempt
		client.Record = func(a history.Attempt) { got = a }
		testutil.Must(t, client.Lock(t.Context(), Call{Strategy: ByTicket, Keys: []string{"k"}}))

		if got.Ticket.From < got.Called || got.Ticket.From > got.Returned || got.Ticket.Until <= got.Returned {
			t.Errorf("got %+v, want a ticket from the first lease until after it was resumed", got)
		}
	})
}

// However slowly a member records that it leaves, it serves its keys until then.
func TestMemberLeavesBeforeItsKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, _ := newClient(t)
		var callback history.Attempt
		client.Record = func(a history.Attempt) { callback = a }

		ctx, leave := context.WithCancel(t.Context())
		defer leave()
		now := client.Now
		pause := make(chan time.Duration, 1)
		client.Now = func() time.Duration {
			select {
			case d := <-pause:
				time.Sleep(d)
			default:
			}
			return now()
		}

		left := make(chan time.Duration, 2)
		testutil.Must(t, client.Spread(ctx, Member{
			Prefix: "p/", Linger: 1,
			List:   func(context.Context) ([]string, error) { return []string{"k"}, nil },
			Record: func(m history.Member) { left <- m.Until },
			Serve: func(serving context.Context, _ *Holding) error {
				pause <- time.Minute
				leave()
				synctest.Wait()
				<-serving.Done()
				return nil
			},
		}))

		<-left // when it joined
		if until := <-left; callback.Ended < until {
			t.Errorf("the callback ended at %v, but the member left only at %v", callback.Ended, until)
		}
	})
}
