package members

import (
	"context"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// An empty database stays out only while another one contains a server that may vote for its member.
func TestWrongDatabase(t *testing.T) {
	for name, c := range map[string]struct {
		other   Identity
		isWrong bool
	}{
		"empty":                     {Identity{}, false},
		"another node":              {Identity{ID: "b", Generation: "2/x"}, false},
		"superseded":                {Identity{ID: "a", Generation: "1/x"}, false},
		"the node":                  {Identity{ID: "a", Generation: "2/x"}, true},
		"newer than we know":        {Identity{ID: "a", Generation: "3/x"}, true},
		"restored by an old client": {Identity{ID: "a"}, true},
	} {
		o := observedState{memberID: "a", succession: succession{newest: "2/x"}}
		o.info.others.found = []database{{2, c.other}}
		if why := o.wrongDatabase(); (why != nil) != c.isWrong {
			t.Errorf("%s: got %v", name, why)
		}
	}
}

// Only a list with several databases costs a connection, and a database that cannot be reached is not taken for empty.
func TestOtherDatabasesAreDialedOnlyIfListed(t *testing.T) {
	for otherDB, wantDials := range map[int]int{2: 0, 0: 1} {
		dials := 0
		refuse := func(context.Context, string, string) (net.Conn, error) {
			dials++
			return nil, syscall.ECONNREFUSED
		}
		g := Open([]*redis.Options{{Addr: "a:1", DB: 2, Dialer: refuse}, {Addr: "b:1", DB: otherDB}}, Config{Timeout: time.Second})
		defer g.Close(t.Context())

		empty := Info{Info: schema.Info{Clock: 1, Run: "run"}}
		o := observedState{info: g.Members.Load().adapters[0].withOtherDatabases(t.Context(), empty)}
		isExcluded := nodeerr.CodeOf(o.wrongDatabase()) == nodeerr.NoConnection
		if dials != wantDials || isExcluded != (wantDials > 0) {
			t.Errorf("database %d beside 2: got %d dials and %v", otherDB, dials, o.wrongDatabase())
		}
	}
}
