package main

import (
	"context"
	"log/slog"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// An OnConnect that selects another database is reported in both modes, even if that database belongs
// to another deployment with the same settings.
func TestOnConnectSelectsADatabase(t *testing.T) {
	t.Parallel()
	addr := start(t, testbed.Spec{Nodes: 1}).Addrs()[0]
	ready(t, []string{addr}, usual)
	ready(t, []string{"redis://" + addr + "/3"}, usual)
	for _, mode := range []redlock.Mode{redlock.Fenced, redlock.Plain} {
		client := testutil.Client(t, &redis.Options{Addr: addr, OnConnect: func(ctx context.Context, c *redis.Conn) error {
			return c.Select(ctx, 3).Err()
		}})
		var log testutil.Buffer
		cfg := usual
		cfg.Mode, cfg.Logger = mode, slog.New(slog.NewTextHandler(&log, nil))
		l, err := redlock.NewUniversal(client, cfg)
		testutil.Must(t, err)
		defer l.Close()
		unlock(t, lock(t, l, "key"))
		testutil.Until(t, "a warning", func() bool { return strings.Contains(log.String(), "OnConnect") })
	}
}
