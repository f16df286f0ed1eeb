package main

import (
	"slices"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// This file runs the subcommands that vouch for a node on imitations of old servers.

// imitateRedis5 makes a node reject the options that came with Redis 6.0 and 6.2.
func imitateRedis5(n *memory.Node) {
	newer := map[string][]string{
		"SET": {"GET", "KEEPTTL", "EXAT", "PXAT"}, "SCAN": {"TYPE"}, "ZADD": {"GT", "LT"}, "ZRANGE": {"BYSCORE", "REV"},
	}
	n.SetInfo(map[string]string{"redis_version": "5.0.14"})
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if slices.ContainsFunc(args, func(arg string) bool { return slices.Contains(newer[cmd], arg) }) {
			c.WriteError("ERR syntax error")
			return true
		}
		return n.Answer(c, cmd, args...)
	})
}

// imitateRedis4 makes a node reject writes in a script that has read the clock, as every grant does.
func imitateRedis4(n *memory.Node) {
	n.SetInfo(map[string]string{"redis_version": "4.0.14"})
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if memory.Writes(cmd) {
			c.WriteError("@user_script: 1: Write commands not allowed after non deterministic commands.")
			return true
		}
		return n.Answer(c, cmd, args...)
	})
}

// A server without the newer options grants locks, whether it is initialized or joins later.
func TestOldServersGrantLocks(t *testing.T) {
	for _, setup := range [][]string{{"init", "-a", "d,e"}, {"nodes", "set", "d,e", "--yes"}} {
		inWorld(t, func(w *world) {
			for _, n := range w.nodes[3:] {
				imitateRedis5(n)
				n.HSet("cart", "item", "1") // A scan must skip it.
				n.SetTTL("cart", 30*time.Second)
			}
			w.must(setup...)

			w.must("lock", "-a", "d,e", "--wait", "1s", "orders/42")
			w.expect(w.run("list", "-a", "d,e"), exitPass, "orders/42")
			w.expect(w.run("doctor", "-a", "d,e"), exitPass, "runs Redis 5.0.14", "problems: 0, warnings: 1")
		})
	}
}

// Nothing vouches for a server that cannot run the scripts, and the errors name both versions.
func TestTooOldServersAreRefused(t *testing.T) {
	inWorld(t, func(w *world) {
		imitateRedis4(w.nodes[3])
		for _, args := range [][]string{
			{"init", "-a", "d"}, {"status", "-a", "d"}, {"status", "-a", "d", "--ready", "d"}, {"doctor", "-a", "d"},
			{"nodes", "-a", "d"}, {"nodes", "set", "a,b,d", "--yes"}, {"lock", "-a", "d", "--wait", "1s", "k"},
		} {
			o := w.run(args...)
			if o.code == exitPass {
				w.Errorf("%q: got %+v", args, o)
			}
			w.expect(o, o.code, "4.0.14", "6.2")
		}
		w.expect(w.run("status"), exitPass, "3 of 3")

		began := time.Now()
		w.run("lock", "-a", "d", "--wait", "1m", "k")
		if time.Since(began) >= time.Minute {
			w.Error("lock has waited for a server that can never grant it")
		}
	})
}

// With lua-replicate-commands turned off, a supported server behaves like Redis 4, so the errors name that setting.
func TestScriptReplicationIsNamed(t *testing.T) {
	inWorld(t, func(w *world) {
		imitateRedis4(w.nodes[3])
		w.nodes[3].SetInfo(map[string]string{"redis_version": "6.2.14"})
		for _, args := range [][]string{{"init", "-a", "d"}, {"status", "-a", "d"}, {"doctor", "-a", "d"}, {"lock", "-a", "d", "--wait", "1s", "k"}} {
			o := w.run(args...)
			if o.code == exitPass {
				w.Errorf("%q: got %+v", args, o)
			}
			w.expect(o, o.code, "6.2.14", "lua-replicate-commands")
		}
	})
}

// Grants use EVALSHA, so nothing vouches for a server that allows only EVAL.
func TestServersWithoutEVALSHAAreRefused(t *testing.T) {
	for _, refusal := range []string{"ERR unknown command 'evalsha'", "NOPERM this user has no permissions to run the 'evalsha' command"} {
		for _, args := range [][]string{
			{"init", "-a", "d"}, {"nodes", "set", "b,c,d", "--yes"}, {"status", "--ready", "a"}, {"status", "--can-stop", "b"}, {"doctor"},
		} {
			inWorld(t, func(w *world) {
				for _, n := range []*memory.Node{w.nodes[0], w.nodes[3]} {
					n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
						if cmd == "EVALSHA" {
							c.WriteError(refusal)
							return true
						}
						return n.Answer(c, cmd, args...)
					})
				}

				o := w.run(args...)
				if o.code == exitPass {
					w.Errorf("%s: %q: got %+v", refusal, args, o)
				}
				w.expect(o, o.code, "evalsha")
				w.must("lock", "--wait", "1s", "k")
			})
		}
	}
}
