package main

import (
	"context"
	"strings"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
)

// client is a lock implementation under test. Package benchrun looks up its code by Name.
type client struct {
	Name string
	Note string // describes its settings on the results page
	// start starts the client's servers. Files in dir may remain until the program exits.
	start   func(ctx context.Context, dir string, w workload) (servers, error)
	Ours    bool
	program string // path of the worker binary that contains the client
}

// Title returns the client's name for readers who do not know this library's modes.
func (c client) Title() string {
	if c.Ours {
		return strings.Replace("quorumlock "+c.Name, " Fenced", "", 1) // the default mode needs no name
	}
	return c.Name
}

// missing explains, by client name, why a client is unavailable in this build or on this machine.
var missing = map[string]string{}

var clients = []client{
	{
		Name:  "Fenced",
		Note:  "`Lock` with the default settings.",
		start: startRedis,
		Ours:  true,
	},
	{
		Name:  "Plain",
		Note:  "`Plain` mode, which has no fencing tokens and no protection against nodes that lose their data.",
		start: startRedis,
		Ours:  true,
	},
	{
		Name:  "RLock",
		Note:  "read locks with the default settings.",
		start: startRedis,
		Ours:  true,
	},
	{
		Name:  "redsync",
		Note:  "redsync on go-redis, both with their default settings.",
		start: startRedis,
	},
	{
		Name:  benchrun.QuietRedsync,
		Note:  "the same with go-redis's `DisableIdentity` set and its maintenance notifications disabled.",
		start: startRedis,
	},
	{
		Name:  "redsync over rueidis",
		Note:  "redsync with its adapter for rueidis, which pipelines the commands of all callers.",
		start: startRedis,
	},
	{
		Name: "rueidislock",
		Note: "not a Redlock. It uses one server or cluster and acquires two of three keys per lock, one " +
			"after the other. It runs on **one server** here, so it would not survive a server failure. It " +
			"uses its default settings plus `NoLoopTracking`. For a single server its README recommends " +
			"`KeyMajority: 1`, which takes only one key per lock.",
		start: startOneRedis,
	},
	{
		Name: benchrun.RawSockets,
		Note: "no library, to show the servers' limit. One thread sends a `SET NX PX` per worker to all " +
			"servers, waits for a majority, and then does the same with the release script. There are no " +
			"owner IDs, timeouts or fencing tokens.",
		start: startRedis,
	},
}
