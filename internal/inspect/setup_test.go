package inspect

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Two services start on seven new nodes at about the same time, one of them with only four of the
// addresses. Regardless of the order in which they reach the nodes, both acquire the key, one at a
// time.
func TestTwoAddressListsOnNewNodes(t *testing.T) {
	for seed := range uint64(24) {
		if seed > 2 && testing.Short() {
			break
		}
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				random := rand.New(rand.NewPCG(seed, 0))
				all := start(t, "abcdefg")
				ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
				defer cancel()
				var services sync.WaitGroup
				var holders atomic.Int64
				for _, names := range []string{"abcd", "gfedcba"} {
					options := all.options(names)
					for _, o := range options {
						link := &memory.Link{}
						link.Slow(time.Duration(1+random.IntN(20))*time.Millisecond, 0)
						o.Dialer = all[o.Addr[0]].Dialer(link)
					}
					// A third of the services start just as the other one's restart wait expires.
					delay := time.Duration(random.IntN(100)+2300*(random.IntN(3)/2)) * time.Millisecond
					services.Go(func() {
						time.Sleep(delay)
						l, err := newLocker(options, redlock.Config{MaxTTL: 2 * time.Second, Logger: slog.New(slog.DiscardHandler)})
						if err == nil {
							defer l.Close()
							err = l.Do(ctx, "job", func(context.Context, *redlock.Lease) error {
								defer holders.Add(-1)
								if holders.Add(1) > 1 {
									t.Error("two holders")
								}
								time.Sleep(time.Second)
								return nil
							})
						}
						if err != nil {
							t.Errorf("with %s: %v", names, err)
						}
					})
				}
				services.Wait()
			})
		})
	}
}

// doctor advises waiting only if a node's restart wait is running, and the node will grant locks after it.
func TestDoctorAdvisesWaitingOnlyIfThatHelps(t *testing.T) {
	initialize := func(t *testing.T, all servers) {
		testutil.Must(t, all.locker(t, "abc", redlock.Config{}).Init(t.Context()))
	}

	for name, c := range map[string]struct {
		prepare func(*testing.T, servers)
		want    string // how the advice for node a begins
	}{
		"new nodes": {func(*testing.T, servers) {}, "start a client"},
		"new nodes, of which one is down": {func(_ *testing.T, all servers) {
			all['c'].SetFault(memory.Cut)
		}, "start or repair the other nodes"},
		"one node restarts empty": {func(t *testing.T, all servers) {
			initialize(t, all)
			all['a'].Restart(true)
		}, "wait"},
		"one is empty, and another is down": {func(t *testing.T, all servers) {
			initialize(t, all)
			all['a'].Restart(true)
			all['c'].SetFault(memory.Cut)
		}, "start or repair the other nodes"},
		"one is empty, and another rejects writes": {func(t *testing.T, all servers) {
			initialize(t, all)
			all['a'].Restart(true)
			all['c'].SetDiskFailing(true)
		}, "start or repair the other nodes"},
		"one goes down during the first setup": {func(t *testing.T, all servers) {
			l := all.locker(t, "abc", redlock.Config{})
			_, _ = l.Check(t.Context())
			_, _ = l.Check(t.Context())
			testutil.Must(t, l.Close())
			testutil.Must(t, all['a'].Set(schema.NodesKey, "first of 3")) // It has missed the second phase.
			all['c'].SetFault(memory.Cut)
		}, "start or repair the other nodes"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, "abc")
				c.prepare(t, all)

				found := all.operator(t, "abc", usual).Diagnose(t.Context()).Findings
				isAboutA := func(f Finding) bool { return f.Check == "wait" && (f.Node == "a:6379" || f.Node == "") }
				if at := slices.IndexFunc(found, isAboutA); at < 0 || !strings.HasPrefix(found[at].Do, c.want) {
					t.Errorf("got %+v, want the advice %q", found, c.want)
				}
			})
		})
	}
}
