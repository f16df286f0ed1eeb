package fencing

import (
	"context"
	"errors"

	"github.com/redis/go-redis/v9"
)

// This file queues a script in a pipeline, where its reply arrives only after Run has returned. The script is sent
// with EVAL, because go-redis cannot answer NOSCRIPT there.

// explaining is a pipeline whose Eval queues a command that explains its own error.
type explaining struct {
	redis.Pipeliner
	fence uint64
	keys  []string
}

func (p explaining) Eval(ctx context.Context, source string, keys []string, args ...any) *redis.Cmd {
	words := []any{"eval", source, len(keys)}
	for _, key := range keys {
		words = append(words, key)
	}
	cmd := redis.NewCmd(ctx, append(words, args...)...)
	cmd.SetFirstKeyPos(3)
	_ = p.Process(ctx, queuedCmd{cmd, p.fence, p.keys})
	return cmd
}

// queuedCmd is a command that explains its error when the pipeline runs.
type queuedCmd struct {
	*redis.Cmd
	fence uint64
	keys  []string
}

// SetErr is called by go-redis with the result of the command.
func (c queuedCmd) SetErr(err error) {
	c.Cmd.SetErr(err)
	if _, isReply := errors.AsType[redis.Error](err); isReply {
		if explained := explain(c.Cmd, c.fence, c.keys).Err(); !errors.Is(explained, err) {
			c.Cmd.SetErr(replyError{explained})
		}
	}
}

// replyError implements [redis.Error]. go-redis would take any other error for a broken connection, and set it on
// all of the pipeline's commands.
type replyError struct{ error }

func (replyError) RedisError()     {}
func (e replyError) Unwrap() error { return e.error }
