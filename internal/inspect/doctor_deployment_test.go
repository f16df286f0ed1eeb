package inspect

import (
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"
)

// A cluster is warned about its masters' machines only if a failover helps.
func TestMastersOnOneMachine(t *testing.T) {
	for name, c := range map[string]struct {
		spans string // the servers of each range of slots, beginning with the master
		want  []string
	}{
		"one on each machine":           {"a:1 b:1, b:2 c:2, c:3 a:3", nil},
		"a shard with two ranges":       {"a:1 b:1 d:1, b:2 c:2, a:1 b:1 d:1, c:3 a:3", nil},
		"after a failover":              {"b:2 c:2, b:1 a:1, c:3 a:3", []string{"^hosts: 2 .* 3 masters run on b.*replica at a:1"}},
		"all on one of three machines":  {"a:1 b:1, a:2 c:2, a:3 b:3", []string{"^hosts: 3 .*replica at b:1"}},
		"the third machine is down":     {"b:1, b:2 c:2, c:3", nil},
		"one machine":                   {"a:1 a:4, a:2 a:5, a:3 a:6", nil},
		"two machines":                  {"a:1 b:1, a:2 b:2, b:3 a:3", nil},
		"all on one of two machines":    {"a:1 b:1, a:2 b:2, a:3 b:3", nil},
		"four shards on three machines": {"a:1 b:1, a:2 c:2, b:3 a:3, c:4 a:4", nil},
		"six shards on three machines":  {"a:1 b:1, a:2 c:2, b:3 a:3, b:4 c:4, c:5 a:5, c:6 b:6", nil},
		"one shard":                     {"a:1 b:1 c:1", nil},
		"no servers":                    {"", nil},
	} {
		var slots []redis.ClusterSlot
		for servers := range strings.SplitSeq(c.spans, ",") {
			var span redis.ClusterSlot
			for addr := range strings.FieldsSeq(servers) {
				span.Nodes = append(span.Nodes, redis.ClusterNode{Addr: addr})
			}
			slots = append(slots, span)
		}
		wantFindings(t, name, checkPlacement(slots), c.want...)
	}
}
