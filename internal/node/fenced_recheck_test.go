package node

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// A recheck stands in for the info script, so it must fail exactly if the script would report a change.
// The test changes each input to each of its values, starting from each of them.
func TestRecheckAgreesWithTheScript(t *testing.T) {
	const id, otherID = "0123456789abcdef0123456789abcdef01234567", "fedcba9876543210fedcba9876543210fedcba98"
	usual := map[string]string{"maxmemory": "1000000", "sync_full": "0", "sync_partial_ok": "0"}
	fields := map[string][]string{ // An empty value hides the field.
		"run_id":            {id, otherID},
		"role":              {"master", "slave"},
		"master_replid":     {id, otherID, ""},
		"connected_slaves":  {"0", "1", "2"},
		"evicted_keys":      {"0", "1", "10", ""},
		"sync_full":         {"0", "1", ""},
		"sync_partial_ok":   {"0", "1", ""},
		"maxmemory_policy":  {"noeviction", "volatile-lru", "allkeys-lru", ""},
		"maxmemory":         {"0", "1000000", "2000000"},
		"aof_enabled":       {"1", "0", ""},
		"uptime_in_seconds": {"100", "200"}, // It changes all the time, and must not matter.
	}
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		for _, from := range fields[name] {
			for _, to := range fields[name] {
				show := func(value string) func(*memory.Node) {
					shown := maps.Clone(usual)
					shown["maxmemory_policy"] = map[bool]string{true: "volatile-lru", false: "noeviction"}[name == "maxmemory"]
					shown[name] = value
					return func(server *memory.Node) { server.SetInfo(shown) }
				}
				noticed, before, after := recheckAfter(t, show(from), show(to))
				if before.Role != "master" { // A node that does not grant locks is never rechecked.
					continue
				}
				if before.NoFile { // Enabling the append-only file weakens no guarantee, and may be noticed later.
					after.NoFile = true
				}
				if changed := before.Rechecked() != after.Rechecked(); noticed != changed {
					t.Errorf("%s from %q to %q: the recheck noticed a change: %t; the script: %t", name, from, to, noticed, changed)
				}
			}
		}
	}
	for _, key := range []string{schema.MetaKey, schema.NodesKey, schema.UnsavedKey} {
		for name, change := range map[string]func(*memory.Node){
			"replaced": func(server *memory.Node) { _ = server.Set(key, "other") },
			"deleted":  func(server *memory.Node) { server.Del(key) },
		} {
			prepare := func(server *memory.Node) { _ = server.Set(schema.UnsavedKey, "first") }
			if noticed, _, _ := recheckAfter(t, prepare, change); !noticed {
				t.Errorf("the recheck missed that %s was %s", key, name)
			}
		}
	}
}

// recheckAfter runs the script, applies a change, and then runs both a recheck and the script.
func recheckAfter(t *testing.T, prepare, change func(*memory.Node)) (noticed bool, before, after schema.Info) {
	t.Helper()
	server := memory.New("a:6379")
	defer server.Close()
	client := connection.NewClient(t.Context(), &redis.Options{Addr: server.Name, Dialer: server.Connect}, time.Minute)
	defer client.Close()
	read := func(u schema.Update) schema.Info {
		info, err := schema.ReadInfo(t.Context(), client, schema.Settings{MaxTTL: time.Second, Nodes: 1}, u)
		if err != nil {
			t.Fatal(err)
		}
		return info
	}
	read(schema.Update{Settings: true})
	prepare(server)
	before = read(schema.Update{})
	change(server)
	tr := &transport{link: link{node: &Node{ctx: t.Context()}}, reader: infoReader{last: before}}
	pipe := client.Pipeline()
	c := tr.appendRecheck(pipe)
	_, _ = pipe.Exec(t.Context())
	return !c.matches(&before), before, read(schema.Update{})
}
