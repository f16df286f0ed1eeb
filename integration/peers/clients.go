package main

import "context"

// client is a way to lock. Package turn knows by its name how it locks.
type client struct {
	Name string
	Note string // its settings, for the page
	// start starts what it locks on. dir is for files that may stay until the run ends.
	start   func(ctx context.Context, dir string, w workload) (servers, error)
	ours    bool
	program string // the worker that has the client
}

// Title is the name for readers who do not know this library's modes.
func (c client) Title() string {
	if c.ours {
		return "quorumlock " + c.Name
	}
	return c.Name
}

// missing says which clients this program or this machine does not have, and why.
var missing []string

var clients = []client{
	{
		Name:  "Fenced",
		Note:  "its defaults",
		start: startRedis,
		ours:  true,
	},
	{
		Name:  "Plain",
		Note:  "without fences, and without protection against nodes that lose their data",
		start: startRedis,
		ours:  true,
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
}
