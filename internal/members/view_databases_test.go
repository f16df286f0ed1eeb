package members

import (
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// A list with one database reads no other.
func TestOtherDatabases(t *testing.T) {
	for want, databases := range map[string][]int{"": {2, 2, 2}, "0": {2, 0, 0}, "0,1": {0, 1, 2}} {
		var given []*redis.Options
		for _, number := range databases {
			given = append(given, &redis.Options{DB: number})
		}
		if got := otherDatabases(given, 2); got != want {
			t.Errorf("%v: got %q, want %q", databases, got, want)
		}
	}
}

// A database stays out only while another one contains a server that may vote for its member.
func TestMustYieldTo(t *testing.T) {
	server := func(id, generation string, namedAt int64) Info {
		record := serversRecord{name: "x", NamedAt: namedAt, Newest: Generations{id: generation}}
		return Info{Info: schema.Info{Clock: 1, Meta: "meta", ID: id}, servers: record}
	}
	empty := Info{Info: schema.Info{Clock: 1}}

	for name, c := range map[string]struct {
		own, other Info
		want       bool
	}{
		"beside another node":                  {empty, server("b", "2/x", 1), false},
		"beside a superseded server":           {empty, server("a", "1/x", 1), false},
		"beside the node":                      {empty, server("a", "2/x", 1), true},
		"beside a node without a generation":   {empty, server("a", "", 0), true},
		"with another ID":                      {server("c", "", 2), server("a", "2/x", 1), true},
		"superseded by an older database":      {server("a", "1/x", 2), server("a", "2/x", 1), true},
		"superseded by a younger database":     {server("a", "1/x", 1), server("a", "2/x", 2), false},
		"the node itself, beside an older one": {server("a", "2/x", 2), server("a", "", 0), false},
	} {
		o := nodeAt("", c.own).standingFor("a")
		o.hasOldGeneration = c.own.generation() == "1/x"
		o.newest = "2/x"
		if got := o.mustYieldTo(database{2, c.other}); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
