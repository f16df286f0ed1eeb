package schema

import (
	"testing"

	"github.com/redis/go-redis/v9"
)

// A cluster runs wrapped scripts, so SCRIPT EXISTS must ask for the hash of what EVAL has sent.
func TestScriptExistsAsksForTheWrappedScript(t *testing.T) {
	ctx, k := t.Context(), keyspace("{tag}")
	query := k.wrap(ctx, redis.NewCmd(ctx, "SCRIPT", "EXISTS", redis.NewScript(GrantSource).Hash()))
	sent := k.wrap(ctx, redis.NewCmd(ctx, "EVAL", GrantSource, 0))

	if got, want := query.Args()[2], redis.NewScript(sent.Args()[1].(string)).Hash(); got != want {
		t.Errorf("asked for %v, want %v", got, want)
	}
}
