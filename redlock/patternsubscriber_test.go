package redlock_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/redlock"
)

// A client with a pattern subscription to all channels, such as a monitoring tool, does not make a dead
// waiter look alive. A released key is not reserved for that waiter.
func TestPatternSubscriberIsNoWaiter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := startNodes(t, 3)
		holder, links := nodes.process(t, redlock.Config{}, 0)
		waiter, _ := nodes.process(t, redlock.Config{}, 0)
		lease := mustLock(t, holder, "k")
		for i, n := range nodes {
			// go-redis resolves a host name, and the resolver must not be used in fake time.
			server := redis.NewClient(&redis.Options{Addr: "127.0.0.1:1", Dialer: n.Dialer(links[i])})
			defer server.Close()
			monitor := server.PSubscribe(t.Context(), "*")
			defer monitor.Close()
			if _, err := monitor.Receive(t.Context()); err != nil {
				t.Fatal(err)
			}
			monitor.Channel() // keeps reading the messages
			server.IncrBy(t.Context(), "quorumlock:waiting", 5)
			for dead := range 5 {
				server.ZAdd(t.Context(), "quorumlock:queue:k", redis.Z{Member: dead})
			}
		}
		got := make(chan time.Time)
		go func() { mustLock(t, waiter, "k"); got <- time.Now() }()
		time.Sleep(100 * time.Millisecond)
		released := time.Now()
		mustUnlock(t, lease)
		if took := (<-got).Sub(released); took > 10*time.Millisecond {
			t.Errorf("the live waiter got the key after %v", took)
		}
	})
}
