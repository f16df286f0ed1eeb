package inspect

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// Containers are recreated, and the host knows only their published ports. Doctor says where to restore the nodes,
// and a client that has kept running on the host then uses them again.
func TestAdviceForForwardedPorts(t *testing.T) {
	for _, lost := range []string{"a", "ab"} {
		onNetwork(t, "abc", "", func(n *network) {
			ports := []string{"localhost:1", "localhost:2", "localhost:3"}
			dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
				if at := slices.Index(ports, addr); at >= 0 {
					return n.dial(ctx, network, addrs("abc")[at])
				}
				return nil, &net.DNSError{Name: addr, IsNotFound: true}
			}
			onHost := func() *Deployment {
				d, err := Dialer(dial).Open(ports, redlock.Config{Logger: slog.New(slog.DiscardHandler)})
				testutil.Must(n, err)
				n.Cleanup(d.Close)
				return d
			}
			advised := func() (nodes []string) {
				for _, f := range onHost().Diagnose(n.Context()).Findings {
					if f.Do == advice.RestoreFromInside.With(f.Node).String() {
						nodes = append(nodes, f.Node)
					}
				}
				return slices.Sorted(slices.Values(nodes))
			}

			running, err := onHost().Dial()
			testutil.Must(n, err)
			defer running.Close()
			testutil.Lock(n.T, running, "k")

			n.point('a', nil)
			if got := advised(); got != nil {
				n.Errorf("got the advice for %v, although no server is empty", got)
			}
			n.point('a', n.servers['a'])

			for _, name := range []byte(lost) {
				n.servers[name].Restart(true)
			}
			time.Sleep(redlock.DefaultTTL)
			if got := advised(); !slices.Equal(got, addrs(lost)) {
				n.Fatalf("got the advice for %v, want it for %q", got, lost)
			}

			inside := n.open("abc")
			inside.Diagnose(n.Context())
			inside.Close()
			time.Sleep(2 * redlock.DefaultMaxTTL)
			n.wantAllVotes("abc", running)
		})
	}
}
