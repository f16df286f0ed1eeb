package memory_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// A lagging replica confirms nothing, and is promoted with stale data. The old master keeps accepting
// writes until it becomes a replica of the new one.
func TestGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, master, replica := t.Context(), memory.New("a:6379"), memory.New("b:6379")
		defer master.Close()
		defer replica.Close()
		g := memory.NewGroup(master, replica)
		connect := func() *redis.Client {
			c := redis.NewClient(&redis.Options{Addr: "10.0.0.1:6379", Dialer: g.Dialer(), MaxRetries: -1})
			t.Cleanup(func() { _ = c.Close() })
			return c
		}
		old := connect()
		wantConfirmed := func(want int64) {
			t.Helper()
			if got, err := old.Wait(ctx, 1, 3*time.Second).Result(); got != want || err != nil {
				t.Errorf("WAIT: got %d, %v, want %d", got, err, want)
			}
		}
		old.Set(ctx, "k", "confirmed", time.Minute)
		old.HSet(ctx, "hash", "field", "value")
		old.ZAdd(ctx, "set", redis.Z{Score: 1790000000000001, Member: "member"})
		g.Stall(replica)
		wantConfirmed(1)
		old.Set(ctx, "k", "lost", 0)
		wantConfirmed(0)
		if line := old.InfoMap(ctx).Item("Server", "slave0"); !strings.HasSuffix(line, "lag=3") {
			t.Errorf("got the replica %q, want a lag of 3 s", line)
		}

		g.Promote(replica)
		g.Move(replica)
		next := connect()
		if value, left := next.Get(ctx, "k").Val(), next.TTL(ctx, "k").Val(); value != "confirmed" || left != 57*time.Second {
			t.Errorf("got %q for %v, want the confirmed value for 57s", value, left)
		}
		if next.HGet(ctx, "hash", "field").Val() != "value" || next.ZScore(ctx, "set", "member").Val() != 1790000000000001 {
			t.Error("the new master lacks a hash or a sorted set")
		}
		if next.InfoMap(ctx).Item("Server", "master_replid2") != old.InfoMap(ctx).Item("Server", "master_replid") {
			t.Error("the new master does not show its old master's replication id")
		}
		if err := old.Set(ctx, "k", "lost too", 0).Err(); err != nil {
			t.Errorf("the old master does not go on: %v", err)
		}

		g.Follow(master, replica)
		if value, err := old.Get(ctx, "k").Val(), old.Del(ctx, "k").Err(); value != "confirmed" || !redis.IsReadOnlyError(err) {
			t.Errorf("the old master as a replica: got %q, and for a write %v", value, err)
		}
	})
}

// servers is a master and two replicas, with a client for each.
type servers struct {
	*testing.T
	*memory.Group
	clients []*redis.Client
}

func withServers(t *testing.T, test func(servers)) {
	synctest.Test(t, func(t *testing.T) {
		s := servers{T: t, Group: memory.NewGroup(memory.New("a:6379"), memory.New("b:6379"), memory.New("c:6379"))}
		for _, n := range s.Servers {
			defer n.Close()
			c := redis.NewClient(&redis.Options{Addr: "10.0.0.1:6379", Dialer: n.Connect, MaxRetries: -1})
			defer c.Close()
			s.clients = append(s.clients, c)
		}
		test(s)
	})
}

// wantInfo fails the test unless server i's INFO output contains the given lines.
func (s servers) wantInfo(i int, lines ...string) {
	s.Helper()
	info := s.clients[i].Info(s.Context()).Val()
	for _, line := range lines {
		if !strings.Contains(info, "\n"+line+"\r") {
			s.Errorf("server %d does not show %q:\n%s", i, line, info)
		}
	}
}

// A replica with a write that its new master lacks needs a full sync. Meanwhile it is connected,
// confirms nothing, and keeps its old data. A replica without such a write is in sync immediately.
func TestFullSync(t *testing.T) {
	withServers(t, func(s servers) {
		ctx, old, next := s.Context(), s.clients[0], s.clients[1]
		s.SlowSyncs(5 * time.Second)
		s.Promote(s.Servers[1])
		old.Set(ctx, "k", "late", 0)
		s.Follow(s.Servers[2], s.Servers[1])
		s.wantInfo(1, "connected_slaves:1", "sync_full:1", "slave0:ip=c,port=6379,state=wait_bgsave,offset=0,lag=0")
		s.wantInfo(2, "master_link_status:down", "master_sync_in_progress:1")
		if have, value := next.Wait(ctx, 1, 4*time.Second).Val(), s.clients[2].Get(ctx, "k").Val(); have != 0 || value != "late" {
			s.Errorf("during the sync, %d replicas confirm, and the replica has %q", have, value)
		}
		if have, value := next.Wait(ctx, 1, 4*time.Second).Val(), s.clients[2].Get(ctx, "k").Val(); have != 1 || value != "" {
			s.Errorf("after the sync, %d replicas confirm, and the replica has %q", have, value)
		}

		s.Follow(s.Servers[0], s.Servers[1])
		s.Stall(s.Servers[0])
		time.Sleep(time.Minute)
		s.wantInfo(1, "slave0:ip=a,port=6379,state=wait_bgsave,offset=0,lag=0")

		s.Promote(s.Servers[2])
		s.Follow(s.Servers[1], s.Servers[2])
		s.wantInfo(2, "sync_full:0", "sync_partial_ok:1", "slave0:ip=b,port=6379,state=online,offset=0,lag=0")
	})
}

// With min-replicas-to-write, a master refuses the writes of clients and scripts when its last
// replica has lagged for more than 10 s, or is in a full sync. It still evicts, and a replica never does.
func TestMinReplicas(t *testing.T) {
	withServers(t, func(s servers) {
		ctx, master := s.Context(), s.clients[0]
		wantRefused := func(want bool) {
			s.Helper()
			for _, err := range []error{master.Set(ctx, "k", 1, 0).Err(), master.Eval(ctx, "return redis.call('SET', 'k', 1)", nil).Err()} {
				if redis.HasErrorPrefix(err, "NOREPLICAS") != want {
					s.Errorf("got %v, want NOREPLICAS: %v", err, want)
				}
			}
		}
		s.SetMinReplicas(1)
		s.SlowSyncs(5 * time.Second)
		s.Servers[2].Restart(false)
		s.Stall(s.Servers[1])
		time.Sleep(10 * time.Second)
		wantRefused(false)
		time.Sleep(time.Second)
		s.Follow(s.Servers[2], s.Servers[0])
		wantRefused(true)

		s.Servers[0].Evict("k")
		s.Servers[1].Evict("k")
		s.wantInfo(0, "evicted_keys:1", "min_slaves_good_slaves:0")
		s.wantInfo(1, "evicted_keys:0")
		if s.Servers[0].Exists("k") {
			s.Error("the master has not evicted the key")
		}
		time.Sleep(6 * time.Second)
		wantRefused(false)
	})
}

// A server whose disk fails refuses the writes of clients and scripts, and still serves reads.
func TestFailingDisk(t *testing.T) {
	withServers(t, func(s servers) {
		ctx, master := s.Context(), s.clients[0]
		for _, failing := range []bool{false, true, false} {
			s.Servers[0].SetDiskFailing(failing)
			for _, err := range []error{master.Set(ctx, "k", 1, 0).Err(), master.Eval(ctx, "return redis.call('DEL', 'other')", nil).Err()} {
				if redis.HasErrorPrefix(err, "MISCONF") != failing {
					s.Errorf("got %v, want MISCONF: %v", err, failing)
				}
			}
			if err := master.Get(ctx, "k").Err(); err != nil {
				s.Error(err)
			}
		}
	})
}
