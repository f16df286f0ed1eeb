package inspect

import (
	"bytes"
	"context"
	"errors"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// A forced unlock that arrives after the key has a new holder does not affect that holder.
func TestLateForce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "a")
		l := all.ready(t, "a")
		stuck := testutil.Lock(t, l, "deploy")
		late, options := &memory.Link{}, all.options("a")
		options[0].Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := all['a'].Dialer(late)(ctx, network, addr)
			return watched{conn, func(p []byte) {
				if bytes.Contains(p, []byte("by force by ops")) && bytes.Contains(p, []byte(stuck.Owner())) {
					late.SetFault(memory.Hung)
				}
			}}, err
		}
		d := To(options, redlock.Config{MaxTTL: usual.MaxTTL}, nil)
		if _, ended := d.Force(t.Context(), "deploy", "ops"); ended {
			t.Fatal("the request was not held back")
		}
		d.Close()
		_ = stuck.Unlock(t.Context())
		next := testutil.Lock(t, l, "deploy") // A ticket would also be spared for its long expiry.
		late.SetFault(memory.Healthy)
		time.Sleep(time.Minute)
		if err := next.Err(); err != nil {
			t.Errorf("the next lease has ended with %v, want it held", err)
		}
	})
}

// A forced unlock works on a node that is out of memory.
func TestForceWithFullMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		detach(t, all.ready(t, "abc"), "deploy")
		synctest.Wait()
		for _, n := range all {
			n.SetFull(true)
		}
		if k, ended := all.operator(t, "abc", usual).Force(t.Context(), "deploy", "ops"); !ended {
			t.Errorf("got %+v", k)
		}
	})
}

// After a forced unlock, nobody acquires the key while its holder still considers the lease valid (R1).
func TestForceWaitsForTheHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abc")
		lease := testutil.Lock(t, all.ready(t, "abc"), "key")
		synctest.Wait()
		if k, ended := all.operator(t, "abc", usual).Force(t.Context(), "key", "ops"); !ended {
			t.Fatalf("got %+v", k)
		}
		testutil.Lock(t, all.locker(t, "abc", redlock.Config{}), "key")
		if err := lease.Err(); !errors.Is(err, redlock.ErrLost) {
			t.Errorf("another client has the key, and its first holder has got %v", err)
		}
	})
}

// Without ClientsMaxTTL, Force shortens no Plain lease that got its long expiry after Force had read the key.
func TestForceKeepsAKeyThatBecameLong(t *testing.T) {
	const owner = "6d6cc6ac-5e37-8a35-9b9d-b4a4a0e0d4ac"
	for name, c := range map[string]struct {
		isPlain bool
		value   string
		left    time.Duration
	}{
		"the holder extends it":        {true, owner, 10 * time.Second},
		"a lease replaces a long note": {false, protocol.ForcedPrefix + "earlier", time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, "a")
				client := redis.NewClient(all.options("a")[0])
				defer client.Close()
				if err := client.Set(t.Context(), "k", c.value, c.left).Err(); err != nil {
					t.Fatal(err)
				}

				lengthen := sync.OnceFunc(func() { client.Set(t.Context(), "k", owner, time.Hour) })
				options := all.options("a")
				options[0].Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
					conn, err := all['a'].Dialer(&memory.Link{})(ctx, network, addr)
					return watched{conn, func(p []byte) {
						if bytes.Contains(p, []byte("by force by ops")) {
							lengthen()
						}
					}}, err
				}
				cfg := redlock.Config{}
				if c.isPlain {
					cfg.Mode = redlock.Plain
				}
				d := To(options, cfg, nil)
				defer d.Close()

				d.Force(t.Context(), "k", "ops")
				if left := client.PTTL(t.Context(), "k").Val(); left < 59*time.Minute {
					t.Errorf("Force left %v of a Plain lease's hour", left)
				}
			})
		})
	}
}
