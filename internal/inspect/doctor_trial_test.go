package inspect

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/alicebob/miniredis/v2/server"

	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Doctor fails if locking does, even for a reason that none of its checks knows. It leaves no lock behind.
func TestDoctorTriesALock(t *testing.T) {
	for name, mode := range map[string]redlock.Mode{"Fenced": redlock.Fenced, "Plain": redlock.Plain} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, "abc")
				cfg := redlock.Config{Mode: mode, MaxTTL: usual.MaxTTL}
				testutil.Must(t, all.locker(t, "abc", cfg).SkipRestartWait(t.Context()))
				d := To(all.options("abc"), cfg, func() (*redlock.Locker, error) { return all.locker(t, "abc", cfg), nil })
				defer d.Close()

				if found := problemsOf(t, d); len(found) > 0 {
					t.Errorf("got %+v for healthy nodes", found)
				}
				operator, err := all.locker(t, "abc", cfg).TryLock(t.Context(), schema.ChangeKey)
				testutil.Must(t, err)
				if found := problemsOf(t, d); len(found) > 0 {
					t.Errorf("got %+v while another operator holds the lock", found)
				}
				testutil.Must(t, operator.Unlock(t.Context()))

				isLock := func(arg string) bool { return strings.Contains(arg, schema.ChangeKey) }
				for _, n := range all {
					n.Server().SetPreHook(func(p *server.Peer, cmd string, args ...string) bool {
						if slices.ContainsFunc(args, isLock) {
							p.WriteError("ERR blocked by a firewall")
							return true
						}
						return n.Answer(p, cmd, args...)
					})
				}
				if found := problemsOf(t, d); len(found) != 1 || !strings.Contains(found[0].Text, "blocked by a firewall") {
					t.Errorf("got %+v, want the client's error", found)
				}
			})
		})
	}
}
