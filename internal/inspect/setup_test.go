package inspect

import (
	"context"
	"errors"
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

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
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

// problemsOf returns the problems that doctor finds.
func problemsOf(t *testing.T, d *Deployment) []Finding {
	return slices.DeleteFunc(d.Diagnose(t.Context()).Findings, func(f Finding) bool { return f.Level != Problem })
}

// If no deployment has most of the addresses, clients follow none of them. Doctor says so, and its advice joins them.
func TestDoctorFindsSeparateDeployments(t *testing.T) {
	for _, deployments := range []string{"a b c", "a b", "ab cd e", "ab cd"} {
		t.Run(deployments, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				names := strings.ReplaceAll(deployments, " ", "")
				all := start(t, names)
				for own := range strings.FieldsSeq(deployments) {
					testutil.Must(t, all.ready(t, own).Close())
				}

				l := all.locker(t, names, redlock.Config{})
				if _, err := l.TryLock(t.Context(), "k"); !errors.Is(err, redlock.ErrNoQuorum) {
					t.Fatalf("got %v from TryLock, want no quorum", err)
				}
				if _, err := l.Check(t.Context()); !errors.Is(err, redlock.ErrNoQuorum) {
					t.Errorf("got %v from Check, want no quorum", err)
				}
				d := all.operator(t, names, usual)
				if found := problemsOf(t, d); len(found) == 0 || found[0].Do != advice.JoinServers.String() {
					t.Errorf("got %+v, want the advice for several deployments", found)
				}

				testutil.Must(t, l.Close())
				d.Close()
				for _, server := range all {
					server.Del(schema.MetaKey)
					server.Del(schema.NodesKey)
				}
				testutil.Lock(t, all.locker(t, names, redlock.Config{}), "k")
				time.Sleep(time.Second)
				if found := problemsOf(t, all.operator(t, names, usual)); len(found) > 0 {
					t.Errorf("got %+v after following the advice", found)
				}
			})
		})
	}
}
