package members

import (
	"context"
	"fmt"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// checkDurableNow returns an error if restarting the server right now could lose locks.
func checkDurableNow(ctx context.Context, client *redis.Client) error {
	if err := CheckPersistence(ctx, client); err != nil {
		return err
	}

	text, err := client.Info(ctx, "persistence").Result()
	if strings.Contains(text, "aof_rewrite_in_progress:1") || strings.Contains(text, "aof_rewrite_scheduled:1") {
		err = &nodeerr.Error{
			Code: nodeerr.NotDurable,
			Text: "is rewriting its append-only file, and would load an old file if it restarted now: try again later",
		}
	}
	return err
}

// durableConfig lists the settings with which a server saves every write before it replies.
var durableConfig = []struct{ name, value string }{
	{"appendonly", "yes"},
	{"appendfsync", "always"},
	{"no-appendfsync-on-rewrite", "no"},
}

// CheckPersistence returns an error if the server's persistence settings allow a restart to lose
// locks.
func CheckPersistence(ctx context.Context, client *redis.Client) error {
	found, err := client.ConfigGet(ctx, "*append*").Result()
	if redis.HasErrorPrefix(err, "NOPERM") {
		return &nodeerr.Error{Code: nodeerr.NotDurable, Text: "cannot check persistence: the Redis user needs +config|get"}
	}
	if err != nil {
		return &nodeerr.Error{Code: nodeerr.NotDurable, Text: "cannot check persistence: " + nodeerr.Explain(err, client.Options().ReadTimeout).Error()}
	}

	for _, want := range durableConfig {
		if got := found[want.name]; got != want.value {
			return &nodeerr.Error{
				Code: nodeerr.NotDurable,
				Text: fmt.Sprintf("a restart may lose locks: run CONFIG SET %s %s, and update redis.conf (currently %s)", want.name, want.value, got),
			}
		}
	}
	return nil
}
