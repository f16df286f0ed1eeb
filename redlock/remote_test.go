package redlock_test

import (
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// remoteSite is a set of initialized in-memory nodes. Each process has its own network path to each.
type remoteSite struct {
	t       *testing.T
	servers []*memory.Node
}

func newRemoteSite(t *testing.T, count int) *remoteSite {
	s := &remoteSite{t: t}
	t.Cleanup(func() { time.Sleep(5 * time.Minute) }) // for retransmissions
	for i := range count {
		s.servers = append(s.servers, testutil.Server(t, fmt.Sprintf("10.0.0.%d:6379", i+1)))
	}
	l, _ := s.process(redlock.Config{}, 0)
	testutil.Must(t, l.Init(t.Context()))
	testutil.Must(t, testutil.Lock(t, l, "load the scripts").Unlock(t.Context()))
	time.Sleep(time.Second)
	testutil.Must(t, l.Close())
	return s
}

func (s *remoteSite) options(rtt time.Duration) (to []*redis.Options, paths networkPaths) {
	for _, server := range s.servers {
		network := &memory.Network{}
		network.SetRTT(rtt)
		paths = append(paths, network)
		to = append(to, testutil.Options(server.Name, network.Dialer(func() *memory.Node { return server })))
	}
	return to, paths
}

func (s *remoteSite) process(cfg redlock.Config, rtt time.Duration) (*redlock.Locker, networkPaths) {
	to, paths := s.options(rtt)
	cfg.Logger = slog.New(slog.DiscardHandler)
	return testutil.Locker(s.t, cfg, to...), paths
}

// networkPaths are one process's paths to the nodes.
type networkPaths []*memory.Network

func (paths networkPaths) suffer(kind memory.Outage, d time.Duration) {
	for _, n := range paths {
		n.Begin(kind)
	}
	time.Sleep(d)
	for _, n := range paths {
		n.Heal()
	}
}

// subtestInFakeTime runs test in fake time, as a subtest, so that a failure does not skip the other cases.
func subtestInFakeTime(t *testing.T, test func(*testing.T)) {
	t.Run("", func(t *testing.T) { synctest.Test(t, test) })
}
