package access

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// When go-redis's chosen Sentinel fails, dials with deadlines shorter than go-redis's timeouts
// eventually switch to another Sentinel, and the log recommends Dial. On its own, go-redis would keep
// using the first one.
//
// The test takes real time, because go-redis waits for Sentinels under a mutex.
func TestSilentSentinelIsLeft(t *testing.T) {
	logging.Disable()
	for name, c := range map[string]struct {
		fault   memory.Fault
		options redis.FailoverOptions
	}{
		"hung":                  {fault: memory.Hung},
		"refusing":              {fault: memory.Cut},
		"ContextTimeoutEnabled": {memory.Hung, redis.FailoverOptions{ContextTimeoutEnabled: true}},
		"no retries":            {memory.Hung, redis.FailoverOptions{MaxRetries: -1}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var s servers
			sentinel := func(addr, master string) *memory.Node {
				return s.add(t, addr, func(c *server.Peer, question string) {
					if question == "SENTINELS" {
						c.WriteLen(0)
					} else {
						c.WriteStrings([]string{master, "6379"})
					}
				})
			}
			first, second := sentinel("first:1", "old"), sentinel("second:1", "new")
			given := c.options
			given.SentinelAddrs, given.Dialer = []string{"first:1", "second:1"}, s.options().Dialer
			given.ReadTimeout, given.DialTimeout = 200*time.Millisecond, 200*time.Millisecond
			client := redis.NewFailoverClient(&given)
			defer client.Close()
			var log strings.Builder
			o := FailoverClient(client.Options(), slog.New(slog.NewTextHandler(&log, nil)))
			reach := func(master string, timeout time.Duration) {
				for end := time.Now().Add(20 * time.Second); s.reached != master; {
					ctx, cancel := context.WithTimeout(t.Context(), timeout)
					_, err := o.Dialer(ctx, "tcp", o.Addr)
					cancel()
					if time.Now().After(end) {
						t.Fatalf("%s is not reached: %v", master, err)
					}
				}
			}
			second.SetFault(memory.Cut)
			reach("old:6379", time.Minute)
			second.SetFault(memory.Healthy)
			first.SetFault(c.fault)
			reach("new:6379", given.ReadTimeout/4)
			if c.fault == memory.Hung && !strings.Contains(log.String(), "Dial, which queries all Sentinels") {
				t.Errorf("got the log %q", log.String())
			}
		})
	}
}
