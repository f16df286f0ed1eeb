package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// sufferLateReplies makes a few replies in a row late, and then sets the round-trip time to after.
func sufferLateReplies(t *testing.T, l *redlock.Locker, links []*memory.Link, after time.Duration) {
	mustUnlock(t, testutil.Lock(t, l, "connect"))
	delayAnswers(links, 600*time.Millisecond)
	_, _ = l.TryLock(t.Context(), "late")
	time.Sleep(time.Second)
	delayAnswers(links, after)
	time.Sleep(time.Second)
}

// lockAndUnlock starts a pause, if the nodes count as overloaded.
func lockAndUnlock(t *testing.T, l *redlock.Locker) { mustUnlock(t, testutil.Lock(t, l, "other")) }

// A lease survives the documented outage, although the nodes were slow a moment earlier.
func TestLeaseSurvivesDeadPathAfterLateReplies(t *testing.T) {
	for _, test := range []struct{ ttl, outage time.Duration }{
		{2 * time.Second, 200 * time.Millisecond},
		{3 * time.Second, 800 * time.Millisecond},
		{4 * time.Second, 1400 * time.Millisecond},
		{5 * time.Second, 2 * time.Second},
		{10 * time.Second, 5 * time.Second},
	} {
		t.Run(fmt.Sprint(test.ttl), func(t *testing.T) {
			lost := 0
			inPhases(t, 5, test.ttl/5, func(t *testing.T, phase time.Duration) {
				l, paths := startWarmNodes(t, 3).tcpProcess(t, redlock.Config{TTL: test.ttl}, time.Millisecond)
				setRTT := func(rtt time.Duration) {
					for _, path := range paths {
						path.SetRTT(rtt)
					}
				}
				lockAndUnlock(t, l)
				setRTT(600 * time.Millisecond)
				_, _ = l.TryLock(t.Context(), "late")
				time.Sleep(time.Second)
				setRTT(time.Millisecond)
				time.Sleep(2 * time.Second)

				lease := testutil.Lock(t, l, "k")
				lease.Context(t.Context())
				testutil.Must(t, lease.Extend(t.Context()))
				time.Sleep(100*time.Millisecond + phase)
				paths.suffer(memory.DeadPath, test.outage)
				time.Sleep(test.ttl)
				if lease.Err() != nil {
					lost++
				}
			})
			if lost > 0 {
				t.Errorf("%d of 5 leases were lost in an outage of %v, want none", lost, test.outage)
			}
		})
	}
}

// A route that has become longer for good, but is well within NodeTimeout, does not make a process pause forever.
func TestPausesEndOnALongerRoute(t *testing.T) {
	inEachSetup(t, bothModes(3), func(t *testing.T, s lockSetup) {
		l, links := startNodes(t, s.nodes).process(t, s.cfg, 0)
		sufferLateReplies(t, l, links, 150*time.Millisecond)

		locksDuring := func(d time.Duration) (count int) {
			for end := time.Now().Add(d); time.Now().Before(end); count++ {
				lockAndUnlock(t, l)
			}
			return count
		}
		locksDuring(5 * time.Minute)
		if got := locksDuring(time.Minute); got < 100 {
			t.Errorf("got %d locks in the sixth minute on idle nodes, want at least 100", got)
		}
	})
}

// A process whose clock is behind by less than atLeast does not repeat a job.
func TestOnceDoesNotPausePastTheKey(t *testing.T) {
	const atLeast, skew = 4 * time.Second, 3200 * time.Millisecond
	inEachSetup(t, bothModes(3), func(t *testing.T, s lockSetup) {
		nodes := startNodes(t, s.nodes)
		early, _ := nodes.process(t, s.cfg, 0)
		late, links := nodes.process(t, s.cfg, 0)
		sufferLateReplies(t, late, links, 200*time.Millisecond)
		for range 10 { // This outlasts the first pause.
			must(late.Holder(t.Context(), "other"))
			time.Sleep(time.Second)
		}

		runs := 0
		job := func(context.Context) error { runs++; return nil }
		testutil.Must(t, early.Once(t.Context(), "job", atLeast, job))
		time.Sleep(skew - 400*time.Millisecond)
		began := time.Now()
		lockAndUnlock(t, late)
		time.Sleep(400*time.Millisecond - time.Since(began))
		err := late.Once(t.Context(), "job", atLeast, job)
		if runs != 1 {
			t.Errorf("the job ran %d times, and the second Once returned %v; want one run and ErrHeld", runs, err)
		}
	})
}

// A pause does not use up the time that TryAcquire has to find a free slot.
func TestTryAcquireFindsAFreeSlotAfterAPause(t *testing.T) {
	refused := 0
	inPhases(t, 10, time.Second, func(t *testing.T, _ time.Duration) {
		nodes := startNodes(t, 3)
		other, _ := nodes.process(t, redlock.Config{}, 0)
		for range 7 {
			must(other.Semaphore("k", 8).Acquire(t.Context()))
		}
		l, links := nodes.process(t, redlock.Config{}, 0)
		sufferLateReplies(t, l, links, 200*time.Millisecond)
		lockAndUnlock(t, l)

		if _, err := l.Semaphore("k", 8).TryAcquire(t.Context()); errors.Is(err, redlock.ErrHeld) {
			refused++
		}
	})
	if refused > 0 {
		t.Errorf("TryAcquire returned ErrHeld in %d of 10 runs although a slot was free", refused)
	}
}

// A burst of TryLock calls that the nodes can serve does not fail because it has paused first. About half of the
// pauses end early enough to wake all calls at once.
func TestBurstOfTryLocksAfterAPause(t *testing.T) {
	const count = 800
	for name, c := range map[string]struct{ down, slow int }{"all nodes slow": {0, 3}, "one down and one slow": {1, 1}} {
		inPhases(t, 5, time.Second, func(t *testing.T, _ time.Duration) {
			l, links := startNodes(t, 3).process(t, redlock.Config{}, 0)
			lockAndUnlock(t, l)
			setFault(links[:c.down], memory.Cut)
			sufferLateReplies(t, l, links[c.down:c.down+c.slow], 200*time.Millisecond)
			lockAndUnlock(t, l)

			var failed atomic.Int32
			var calls sync.WaitGroup
			for i := range count {
				time.Sleep(3 * time.Millisecond)
				calls.Go(func() {
					if lease, err := l.TryLock(t.Context(), fmt.Sprint(i)); err != nil {
						failed.Add(1)
					} else {
						mustUnlock(t, lease)
					}
				})
			}
			calls.Wait()
			if got := failed.Load(); got > 0 {
				t.Errorf("%s: %d of %d calls to TryLock failed on free keys, want none", name, got, count)
			}
		})
	}
}

// Once does not wait behind other calls until another process's run of the job has expired. Behind 2,000 calls it waits
// for a permit, and behind more of them for admission first.
func TestOnceDoesNotWaitPastTheKey(t *testing.T) {
	for _, test := range []struct {
		atLeast, roundTrip time.Duration
		calls              int
	}{
		{time.Second, 200 * time.Millisecond, 2000},
		{time.Second, 200 * time.Millisecond, 8000},
		{200 * time.Millisecond, 20 * time.Millisecond, 30000},
	} {
		synctest.Test(t, func(t *testing.T) {
			nodes := startNodes(t, 3)
			early, _ := nodes.process(t, redlock.Config{}, 0)
			late, links := nodes.process(t, redlock.Config{}, 0)
			lockAndUnlock(t, early)
			sufferLateReplies(t, late, links, test.roundTrip)
			for range 10 { // This outlasts the first pause.
				must(late.Holder(t.Context(), "other"))
				time.Sleep(time.Second)
			}

			var burst sync.WaitGroup
			defer burst.Wait()
			for i := range test.calls {
				burst.Go(func() {
					if lease, err := late.TryLock(t.Context(), fmt.Sprint(i)); err == nil {
						mustUnlock(t, lease)
					}
				})
			}
			synctest.Wait()

			runs := 0
			job := func(context.Context) error { runs++; return nil }
			testutil.Must(t, early.Once(t.Context(), "job", test.atLeast, job))
			if err := late.Once(t.Context(), "job", test.atLeast, job); runs != 1 || !errors.Is(err, redlock.ErrExpired) {
				t.Errorf("%+v: the job ran %d times, and the second Once returned %v; want one run and ErrExpired", test, runs, err)
			}
		})
	}
}

// A call to Once that is delayed before its first round does not retry a split vote until the winner's key has expired.
// The vote appears to be split because each process can reach only two of the three nodes.
func TestDelayedOnceDoesNotRetryPastTheKey(t *testing.T) {
	const atLeast = 200 * time.Millisecond
	inPhases(t, 20, 2*time.Millisecond, func(t *testing.T, phase time.Duration) {
		delay := func(ctx context.Context, _ redlock.Began) context.Context {
			time.Sleep(atLeast - phase)
			return ctx
		}
		nodes := startNodes(t, 3)
		early, earlyLinks := nodes.process(t, redlock.Config{}, 0)
		late, lateLinks := nodes.process(t, redlock.Config{Observer: &redlock.Observer{Began: delay}}, atLeast/10)
		lockAndUnlock(t, early)
		lockAndUnlock(t, late)
		setFault(earlyLinks[:1], memory.Cut)
		setFault(lateLinks[2:], memory.Cut)

		runs := 0
		job := func(context.Context) error { runs++; return nil }
		testutil.Must(t, early.Once(t.Context(), "job", atLeast, job))
		if err := late.Once(t.Context(), "job", atLeast, job); runs != 1 || !errors.Is(err, redlock.ErrHeld) {
			t.Errorf("the job ran %d times, and the second Once returned %v; want one run and ErrHeld", runs, err)
		}
	})
}

// If a burst of jobs makes Once give up, either of the changelog's remedies lets all of them run.
func TestBurstOfJobs(t *testing.T) {
	const jobs = 8000
	for name, test := range map[string]struct {
		atLeast time.Duration
		batch   int
		wantAll bool
	}{
		"all at once":      {time.Second, jobs, false},
		"smaller batches":  {time.Second, 500, true},
		"a longer atLeast": {time.Minute, jobs, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			l, _ := startNodes(t, 3).process(t, redlock.Config{}, 100*time.Millisecond)
			lockAndUnlock(t, l)

			var runs, gaveUp atomic.Int32
			job := func(context.Context) error { runs.Add(1); return nil }
			var calls sync.WaitGroup
			for i := 1; i <= jobs; i++ {
				calls.Go(func() {
					if err := l.Once(t.Context(), fmt.Sprint(i), test.atLeast, job); errors.Is(err, redlock.ErrExpired) {
						gaveUp.Add(1)
					}
				})
				if i%test.batch == 0 {
					calls.Wait()
				}
			}

			if runs.Load()+gaveUp.Load() != jobs || (runs.Load() == jobs) != test.wantAll {
				t.Errorf("%s: of %d jobs, %d ran and %d failed with ErrExpired; want no other result, and all to run: %t",
					name, jobs, runs.Load(), gaveUp.Load(), test.wantAll)
			}
		})
	}
}

// If a process's last grant met a queue but was not late, its pause is over one TTL later.
func TestPauseEndsWithinOneTTL(t *testing.T) {
	inPhases(t, 20, time.Second, func(t *testing.T, _ time.Duration) {
		l, links := startNodes(t, 3).process(t, redlock.Config{}, 0)
		sufferLateReplies(t, l, links, 200*time.Millisecond)
		lockAndUnlock(t, l)
		time.Sleep(time.Second) // The release meets the queue too.
		delayAnswers(links, 0)
		time.Sleep(redlock.DefaultTTL - time.Second)

		began := time.Now()
		mustUnlock(t, mustTryLock(t, l, "k"))
		if took := time.Since(began); took > 0 {
			t.Errorf("a lock took %v one TTL after the last one, want no pause", took)
		}
	})
}

// LockAll does not pause for each of its keys while it holds the earlier ones.
func TestLockAllPausesOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		other, _ := nodes.process(t, redlock.Config{}, 0)
		l, links := nodes.process(t, redlock.Config{}, 0)
		sufferLateReplies(t, l, links, 200*time.Millisecond)

		var keys []string
		for i := range 20 {
			keys = append(keys, fmt.Sprintf("k%02d", i))
		}
		held := testutil.Lock(t, other, keys[0])
		time.AfterFunc(10*time.Second, func() { _ = held.Unlock(context.Background()) })

		began := time.Now()
		mustUnlock(t, must(l.LockAll(t.Context(), keys...)))
		if took := time.Since(began); took > 30*time.Second {
			t.Errorf("LockAll took %v for 20 keys, one of which was held for 10s; want at most 30s", took)
		}
	})
}

// Check keeps its documented limit on slow nodes.
func TestCheckKeepsItsLimitOnSlowNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, links := startNodes(t, 3).process(t, redlock.Config{}, 0)
		sufferLateReplies(t, l, links, 600*time.Millisecond)
		for _, link := range links {
			link.Slow(1450*time.Millisecond, 0)
		}

		began := time.Now()
		_, err := l.Check(t.Context())
		if took := time.Since(began); took > 5500*time.Millisecond {
			t.Errorf("Check = %v after %v, want at most about 5s", err, took)
		}
		delayAnswers(links, 0)
		time.Sleep(time.Minute)
	})
}

// Calls that limit or skip their pause do not keep a Lock on a free key pausing forever.
func TestLockIsNotStarvedByTryLock(t *testing.T) {
	inEachSetup(t, bothModes(3), func(t *testing.T, s lockSetup) {
		l, links := startNodes(t, s.nodes).process(t, s.cfg, 0)
		sufferLateReplies(t, l, links, 200*time.Millisecond)

		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		var calls sync.WaitGroup
		defer calls.Wait()
		defer cancel()
		calls.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				calls.Go(func() {
					if lease, err := l.TryLock(ctx, fmt.Sprint(i)); err == nil {
						_ = lease.Unlock(context.Background())
					}
				})
				time.Sleep(time.Second)
			}
		})

		time.Sleep(time.Minute)
		began := time.Now()
		if _, err := l.Lock(ctx, "free"); err != nil || time.Since(began) > 20*time.Second {
			t.Errorf("Lock = %v after %v, want nil within 20s", err, time.Since(began))
		}
	})
}

// On a cluster, commands that bypass the request queue keep the node's prefix while the node is slow.
func TestSlowClusterKeepsItsPrefix(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := testutil.Server(t, "10.0.0.1:6379")
		links := []*memory.Link{{}}
		l := testutil.Locker(t, redlock.Config{}, testutil.Options("{a330}", n.Dialer(links[0])))
		testutil.Must(t, l.SkipRestartWait(t.Context()))
		lockAndUnlock(t, l)

		delayAnswers(links, 200*time.Millisecond)
		lockAndUnlock(t, l)
		if _, err := l.Check(t.Context()); err != nil {
			t.Errorf("Check = %v after one round trip of 200ms, want nil", err)
		}
		if n.Exists("quorumlock:meta") {
			t.Error("Check has stored quorumlock:meta without the node's prefix")
		}
		if _, err := l.TryLock(t.Context(), "k"); err != nil {
			t.Errorf("TryLock = %v after Check, want nil", err)
		}
	})
}
