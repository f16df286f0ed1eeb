package access

import (
	"context"
	"fmt"
	"net"
	"reflect"
	"slices"
	"strings"

	"github.com/redis/go-redis/v9"
)

// This file finds out what the hooks of a user's go-redis client do to keys, without sending anything
// to Redis.

// Hooks are the hooks of a go-redis client, outermost first.
type Hooks []redis.Hook

// HooksOf returns the hooks that were added to a *redis.Client or a *redis.ClusterClient.
//
// go-redis has no accessor for them, so HooksOf reads a private field. If a version of go-redis stores
// them differently, ok is false, and the caller has to ask Redis instead.
func HooksOf(client redis.UniversalClient) (_ Hooks, ok bool) {
	defer func() { _ = recover() }() // Package reflect panics if a field is missing or has another kind.
	state := reflect.ValueOf(client).Elem().FieldByName("hooksMixin").FieldByName("state")
	snapshot := reflect.NewAt(state.Type().Elem(), state.UnsafePointer()).MethodByName("Load").Call(nil)[0]
	slice := snapshot.Elem().FieldByName("slice") // AddHook replaces the snapshot, and never modifies it.
	hooks := reflect.NewAt(slice.Type(), slice.Addr().UnsafePointer()).Elem().Interface().([]redis.Hook)
	return hooks, true
}

// Rewrite passes the commands that lock libraries use through the hooks, and intercepts them before they
// would be sent. It returns what the hooks have turned key into, which is key if they leave it alone.
// ok is false if a hook has kept a command from reaching the client's own connection.
//
// A hook may send the commands somewhere itself, so key must not be in use.
func (hooks Hooks) Rewrite(ctx context.Context, key string) (rewritten string, ok bool) {
	const script = "return 0"
	ok = true
	for _, cmd := range []redis.Cmder{
		redis.NewBoolCmd(ctx, "set", key, "", "px", 1, "nx"),
		redis.NewStringCmd(ctx, "get", key),
		redis.NewCmd(ctx, "eval", script, 1, key),
		redis.NewCmd(ctx, "evalsha", redis.NewScript(script).Hash(), 1, key),
	} {
		name, position := cmd.Name(), slices.Index(cmd.Args(), any(key))
		sent := ""
		process := redis.ProcessHook(func(_ context.Context, cmd redis.Cmder) error {
			if args := cmd.Args(); cmd.Name() == name && position < len(args) {
				sent = argText(args[position])
			}
			return nil
		})
		for _, hook := range slices.Backward(hooks) {
			if wrapped := hook.ProcessHook(process); wrapped != nil {
				process = wrapped
			}
		}
		_ = process(ctx, cmd) // Only what has arrived matters.
		if sent != "" && sent != key {
			return sent, true
		}
		ok = ok && sent != ""
	}
	return key, ok
}

func argText(arg any) string {
	if bytes, ok := arg.([]byte); ok {
		return string(bytes)
	}
	return fmt.Sprint(arg)
}

// DialUnchanged reports whether the hooks pass a dial on to the same address, and send nothing on the
// new connection.
func (hooks Hooks) DialUnchanged(ctx context.Context, network, addr string) bool {
	conn, server := net.Pipe()
	_ = server.Close() // A hook that uses the connection fails.
	dialed := ""
	dial := redis.DialHook(func(_ context.Context, _, addr string) (net.Conn, error) {
		dialed = addr
		return conn, nil
	})
	for _, hook := range slices.Backward(hooks) {
		if wrapped := hook.DialHook(dial); wrapped != nil {
			dial = wrapped
		}
	}
	opened, err := dial(ctx, network, addr)
	if err != nil {
		return false
	}
	_ = opened.Close()
	return strings.EqualFold(dialed, addr)
}
