package benchrun

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/bench/load"
	"github.com/quorumlock/quorumlock/redlock"
)

// Lock acquires a key using one of the clients. It is safe for concurrent use.
type Lock func(ctx context.Context, key string) (load.Lease, error)

// clients maps each client's name to the function that connects it to a task's servers.
var clients = map[string]func(context.Context, Task) (Lock, error){
	"Fenced":               openOurs(redlock.Fenced),
	"Plain":                openOurs(redlock.Plain),
	"RLock":                openReader,
	"redsync":              openRedsync,
	QuietRedsync:           func(_ context.Context, t Task) (Lock, error) { return t.openRedsyncProcess(nil) },
	"redsync over rueidis": openRedsyncRueidis,
	"rueidislock":          openRueidislock,
	"PostgreSQL advisory":  openAdvisory,
}

// Open connects the task's client to its servers.
func Open(ctx context.Context, t Task) (Lock, error) {
	open := clients[t.Client]
	if open == nil {
		return nil, fmt.Errorf("this program has no client %q", t.Client)
	}
	return open(ctx, t)
}

// Retry calls do until it succeeds, for up to 30 seconds. Use it to wait for servers to start.
func Retry(ctx context.Context, do func(context.Context) error) error {
	end := time.Now().Add(30 * time.Second)
	for {
		err := do(ctx)
		if err == nil {
			return nil
		}
		if ctx.Err() != nil || time.Now().After(end) {
			return errors.Join(err, context.Cause(ctx))
		}
		time.Sleep(5 * time.Millisecond)
	}
}
