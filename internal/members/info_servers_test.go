package members_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// R6: a run ID that never changes is ignored. Check reports that restarts cannot be detected, but
// evictions still are.
func TestRunIDThatNeverChanges(t *testing.T) {
	for _, id := range []string{"0", "unknown", strings.Repeat("0", 40), "00000000-0000-0000-0000-000000000000"} {
		for _, callers := range []memory.Callers{memory.Everybody, memory.NotScripts} {
			synctest.Test(t, func(t *testing.T) {
				n, l := oneNode(t, func(n *memory.Node) {
					n.SetInfo(map[string]string{"run_id": id})
					n.AllowInfo(callers)
				})
				if h := check(t, n); h.Err != nil || !strings.Contains(h.Warning(), "restarts cannot be detected") {
					t.Errorf("%s: got %v and the warning %q, want one about restarts", id, h.Err, h.Warning())
				}
				n.SetInfo(map[string]string{"run_id": id, "evicted_keys": "1"})
				time.Sleep(time.Second)
				wantLock(t, l, restarted)
			})
		}
	}
}

// Servers that report the same placeholder run ID are not mistaken for one server.
func TestServersWithOneRunID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := testutil.Start(t, "abc")
		for _, n := range all {
			n.SetInfo(map[string]string{"run_id": "0"})
		}
		l := locker(t, all, "abc", "")
		if err := l.Init(t.Context()); err != nil {
			t.Fatal(err)
		}
		wantLock(t, l, "")
	})
}

// A server whose scripts are not atomic is refused, and nothing is stored there.
func TestScriptsThatAreNotAtomic(t *testing.T) {
	for _, callers := range []memory.Callers{memory.Everybody, memory.NotScripts} {
		synctest.Test(t, func(t *testing.T) {
			all := testutil.Start(t, "a")
			n := all['a']
			n.SetInfo(map[string]string{"garnet_version": "1.0.48"})
			n.AllowInfo(callers)
			_, errs := open(t, []*memory.Node{n}, single).Init(t.Context(), members.Setup{})
			if nodeerr.CodeOf(errs[0]) != nodeerr.NotAtomic {
				t.Errorf("Init: got %v", errs[0])
			}
			wantLock(t, locker(t, all, "a", ""), "does not run scripts atomically")
			if keys := n.Keys(); len(keys) > 0 {
				t.Errorf("got the keys %q", keys)
			}
		})
	}
}
