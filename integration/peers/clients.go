package main

import (
	"context"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
)

// client is a way to lock. Package turn knows by its name how it locks.
type client struct {
	Name string
	Note string // its settings, for the page
	// start starts what it locks on. dir is for files that may stay until the run ends.
	start   func(ctx context.Context, dir string, w workload) (servers, error)
	Ours    bool
	program string // the worker that has the client
}

// Title is the name for readers who do not know this library's modes.
func (c client) Title() string {
	if c.Ours {
		return "quorumlock " + c.Name
	}
	return c.Name
}

// missing says which clients this program or this machine does not have, and why.
var missing = map[string]string{}

var clients = []client{
	{
		Name:  "Fenced",
		Note:  "its defaults",
		start: startRedis,
		Ours:  true,
	},
	{
		Name:  "Plain",
		Note:  "without fences, and without protection against nodes that lose their data",
		start: startRedis,
		Ours:  true,
	},
	{
		Name:  "RLock",
		Note:  "`Fenced`, but each lock is that of a reader",
		start: startRedis,
		Ours:  true,
	},
	{
		Name:  "redsync",
		Note:  "redsync over go-redis, defaults of both",
		start: startRedis,
	},
	{
		Name:  "redsync over rueidis",
		Note:  "redsync over its adapter for rueidis, which pipelines commands of all callers",
		start: startRedis,
	},
	{
		Name: "rueidislock",
		Note: "not a Redlock: it talks to one server or one cluster, where it needs two of three keys " +
			"for each lock, and asks for them one after the other. Here it has **one server**, so it " +
			"does not outlive a server's failure. Its defaults, and `NoLoopTracking`. For one server, its " +
			"README advises `KeyMajority: 1`, with which a lock has only one key",
		start: startOneRedis,
	},
	{
		Name: turn.RawSockets,
		Note: "no library, but the limit of these servers. One thread writes a `SET NX PX` for each " +
			"worker to all servers, waits for a majority, and does the same with the script that " +
			"releases. It has no owner ids, timeouts or fences",
		start: startRedis,
	},
}
