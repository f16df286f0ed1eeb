package schema_test

import (
	"context"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// infoCounter is a client that counts its direct calls of INFO.
type infoCounter struct {
	*redis.Client
	calls int
}

func (c *infoCounter) Info(ctx context.Context, sections ...string) *redis.StringCmd {
	c.calls++
	return c.Client.Info(ctx, sections...)
}

// miniredis answers a script's INFO without a run ID. A direct INFO would get the same answer, and can make
// miniredis panic while it closes.
func TestNoDirectINFOIfTheScriptHasCalledIt(t *testing.T) {
	client := &infoCounter{Client: redis.NewClient(&redis.Options{Addr: miniredis.RunT(t).Addr()})}
	defer client.Close()

	var reader schema.Reader
	for _, isCached := range []bool{false, true} {
		info, err := reader.Read(t.Context(), client, schema.Settings{MaxTTL: time.Second, Nodes: 1}, schema.Update{}, isCached)
		if err != nil || info.HasRunID() || info.Unknown == "" {
			t.Errorf("got %+v, %v; want no run ID, and a reason for that", info, err)
		}
	}
	if client.calls > 0 {
		t.Errorf("the client has called INFO %d times", client.calls)
	}
}
