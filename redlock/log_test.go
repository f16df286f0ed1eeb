package redlock_test

import (
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// logBook captures a log for a test to read. If open is not nil, writes block until it is closed.
type logBook struct {
	open chan struct{}

	mu   sync.Mutex
	text strings.Builder // guarded by mu
}

func (b *logBook) logger() *slog.Logger { return slog.New(slog.NewTextHandler(b, nil)) }

func (b *logBook) Write(line []byte) (int, error) {
	if b.open != nil {
		<-b.open
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(line)
}

// String returns the log once all pending lines have been written. It must be called inside a
// synctest bubble.
func (b *logBook) String() string {
	synctest.Wait()
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// A blocking logger does not affect leases, new locks or Close. Dropped lines are counted.
func TestLoggerThatBlocks(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		log := &logBook{open: make(chan struct{})}
		l := nodes.Locker(redlock.Config{Logger: log.logger(), NoRenew: true})
		leader := mustLock(t, l, "leader")
		synctest.Wait()
		for node := range 3 { // each is logged as down, and then as recovered
			nodes.Hang(node)
			for range 2 {
				if err := leader.Extend(t.Context()); err != nil {
					t.Error(err)
				}
				time.Sleep(time.Second)
			}
			nodes.Heal()
			time.Sleep(time.Second)
		}
		mustUnlock(t, leader)
		const lost = 1100
		for i := range lost {
			mustLock(t, l.WithTTL(time.Second), fmt.Sprint(i))
		}
		time.Sleep(2 * time.Second)
		if err := l.Close(); err != nil {
			t.Error(err)
		}
		close(log.open)
		text := log.String()
		written := strings.Count(text, "lease lost")
		if want := fmt.Sprintf(`logger is too slow" lines=%d`, lost-written); !strings.Contains(text, want) {
			t.Errorf("got %d lost leases in the log, and not %q", written, want)
		}
	})
}

// A client with a longer MaxTTL than the nodes adopts theirs from its first lock on, and logs this
// once. The restart wait is based on the nodes' MaxTTL.
func TestLongerMaxTTLFollows(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, nodes *redlocktest.Nodes) {
		_ = nodes.Locker(redlock.Config{MaxTTL: 10 * time.Second}).Close()
		log := &logBook{}
		cfg := redlock.Config{TTL: 20 * time.Second, Logger: log.logger()}
		l := nodes.Locker(cfg)
		for range 2 {
			lease := must(l.TryLock(t.Context(), "k"))
			if lease.TTL() != 10*time.Second || lease.Left() > 8*time.Second {
				t.Errorf("got a TTL of %v, with %v left", lease.TTL(), lease.Left())
			}
			mustUnlock(t, lease)
		}
		if got := strings.Count(log.String(), "TTL reduced"); got != 1 {
			t.Errorf("got the log %q", log)
		}
		for name, restart := range map[string]func(){
			"with their data": func() { nodes.Kill(); nodes.Heal() },
			"without it":      func() { nodes.Forget(0, 1) },
		} {
			restart()
			began := time.Now()
			mustUnlock(t, mustLock(t, nodes.Locker(cfg), "k"))
			if took := time.Since(began); took < 12*time.Second || took > 14*time.Second {
				t.Errorf("nodes that restart %s: got a lock after %v, want 12 s", name, took)
			}
			time.Sleep(15 * time.Second)
		}
	})
}

// Calls that wait for many keys do not flood the log. The next line counts those that were suppressed.
func TestLinesAboutWaitsAreLimited(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		log := &logBook{}
		holder, l := nodes.Locker(redlock.Config{}), nodes.Locker(redlock.Config{Logger: log.logger()})
		wait := func(key string) {
			mustLock(t, holder, key)
			go func() { _, _ = l.Lock(t.Context(), key) }()
		}
		for i := range 30 {
			wait(fmt.Sprint(i))
		}
		time.Sleep(70 * time.Second)
		if got := strings.Count(log.String(), "still waiting"); got != 10 {
			t.Errorf("got %d lines, want 10", got)
		}
		wait("later")
		time.Sleep(5 * time.Second)
		if got := log.String(); !strings.Contains(got, "key=later") || !strings.Contains(got, "omitted=20") {
			t.Errorf("got\n%s", got)
		}
	})
}
