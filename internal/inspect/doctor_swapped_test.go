package inspect

import (
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// rearrange makes the hosts lead to the corresponding servers in order, and breaks all connections.
func (n *network) rearrange(hosts, order string) {
	for i := range hosts {
		n.point(hosts[i], n.servers[order[i]])
	}
	for _, server := range n.servers {
		server.Reset()
	}
}

// linesOf returns the addresses for which doctor prints a line, sorted.
func linesOf(d Diagnosis) (lines []string) {
	for _, n := range d.Nodes {
		lines = append(lines, n.Addr)
	}
	for _, a := range d.Unused {
		lines = append(lines, a.Addr)
	}
	slices.Sort(lines)
	return lines
}

// Servers come back at each other's addresses, and some are empty. Doctor shows every address, and its advice
// restores all nodes while a lease and a ticket stay valid.
func TestAdviceForSwappedAddresses(t *testing.T) {
	lists := regexp.MustCompile(`nodes set (\S+) and then redlock nodes set (\S+) `)
	for name, c := range map[string]struct {
		hosts, order, lost, vacated string
		losesLeases                 bool // the fault itself does, so the holder starts afterward
	}{
		"two swap":       {"abc", "bac", "a", "b", false},
		"three rotate":   {"abc", "bca", "a", "c", true},
		"two pairs swap": {"abcde", "badce", "ac", "bd", false},
	} {
		t.Run(name, func(t *testing.T) {
			onNetwork(t, c.hosts, "", func(n *network) {
				holder := n.client(c.hosts)
				held := testutil.Lock(n.T, holder, "held")
				ticket, err := testutil.Lock(n.T, holder, "ticket").DetachFor(n.Context(), time.Hour)
				testutil.Must(n, err)
				time.Sleep(time.Second)
				for _, name := range []byte(c.lost) {
					n.servers[name].Restart(true)
				}
				n.rearrange(c.hosts, c.order)
				time.Sleep(2 * redlock.DefaultMaxTTL)
				if c.losesLeases {
					held = testutil.Lock(n.T, n.client(c.hosts), "held")
				}

				found := n.open(c.hosts).Diagnose(n.Context())
				if got := linesOf(found); !slices.Equal(got, addrs(c.hosts)) {
					n.Errorf("got lines for %v", got)
				}
				var empty, advice []string
				for _, f := range found.Findings {
					if f.Level == Problem && strings.Contains(f.Text, "empty server") {
						empty = append(empty, f.Node)
						advice = lists.FindStringSubmatch(f.Do)
					}
				}
				slices.Sort(empty)
				if !slices.Equal(empty, addrs(c.vacated)) || found.Count(Problem) != len(empty) || advice == nil {
					n.Fatalf("got %+v, want a problem with advice for each of %q", found.Findings, c.vacated)
				}

				wantHeld := func() {
					for _, key := range []string{"held", "ticket"} {
						if _, err := n.client(c.hosts).TryLock(n.Context(), key); !errors.Is(err, redlock.ErrHeld) {
							n.Errorf("a rival got %v for %q", err, key)
						}
					}
					testutil.Must(n, held.Err())
				}
				wantHeld()
				for _, list := range advice[1:] {
					d := n.open(c.hosts)
					testutil.Must(n, d.Change(n.Context(), strings.Split(list, ","), schema.Settings{}, func(s Step) { n.Log(s.Text) }))
					d.Close()
					wantHeld()
				}

				found = n.open(c.hosts).Diagnose(n.Context())
				isLeft := func(f Finding) bool { return f.Level == Problem || f.Check == "addresses" }
				if found.Granting != len(c.hosts) || slices.ContainsFunc(found.Findings, isLeft) {
					n.Errorf("got %+v after following the advice", found.Findings)
				}
				_, err = n.client(c.hosts).Resume(n.Context(), ticket)
				testutil.Must(n, err)
			})
		})
	}
}

// followAdvice does what doctor says about swapped addresses until all nodes grant locks. All servers must be up.
func (n *network) followAdvice(hosts string) {
	lists, hostPort := regexp.MustCompile(`nodes set (\S+)`), regexp.MustCompile(`\w:6379`)
	var found Diagnosis
	for range 5 {
		d := n.open(hosts)
		found = d.Diagnose(n.Context())
		d.Close()
		if found.Granting == len(hosts) && found.Count(Problem) == 0 {
			return
		}

		var do string
		for _, f := range found.Findings {
			if slices.Contains(strings.Fields(f.Do), "start") || f.Check == "copy" {
				n.Errorf("got the misleading finding %+v", f)
			}
			if f.Check == "addresses" && f.Level == Problem {
				do = f.Do
			}
		}
		n.Log(do)
		for _, command := range lists.FindAllStringSubmatch(do, -1) {
			ctx, cancel := context.WithTimeout(n.Context(), 5*time.Minute)
			d := n.open(hosts)
			testutil.Must(n, d.Change(ctx, strings.Split(command[1], ","), schema.Settings{}, func(Step) {}))
			d.Close()
			cancel()
		}
		if strings.Contains(do, "DEL") {
			for _, addr := range hostPort.FindAllString(do, -1) {
				n.hosts[addr[0]].Execute([]string{"DEL", schema.MetaKey, schema.NodesKey})
			}
		}

		l := n.client(hosts) // Doctor does not set up nodes that are all empty.
		_, _ = l.WithMaxWait(2*redlock.DefaultMaxTTL).Lock(n.Context(), "first lock")
		_ = l.Close()
		time.Sleep(2 * redlock.DefaultMaxTTL)
	}
	n.Fatalf("got %+v after following the advice", found.Findings)
}

// Doctor's advice restores all nodes where redlock nodes set cannot run, and a running client uses them again.
func TestAdviceForSwapsThatBlockAChange(t *testing.T) {
	for name, c := range map[string]struct {
		hosts, order, lost string // Server x has superseded a if it is in order.
	}{
		"no majority of three":             {"abc", "bac", "ac"},
		"no majority of five":              {"abcde", "badce", "ace"},
		"a predecessor":                    {"abc", "axc", ""},
		"a predecessor without a majority": {"abc", "axc", "c"},
		"a predecessor that has moved too": {"abc", "cxa", "c"},
		"only the successor knows":         {"abc", "acx", "c"},
	} {
		t.Run(name, func(t *testing.T) {
			onNetwork(t, c.hosts, "x", func(n *network) {
				if strings.Contains(c.order, "x") {
					n.replace('a', 'x')
				}
				running := n.client(c.hosts)
				testutil.Must(n, testutil.Lock(n.T, running, "k").Unlock(n.Context()))
				for _, name := range []byte(c.lost) {
					n.servers[name].Restart(true)
				}
				n.rearrange(c.hosts, c.order)

				n.followAdvice(c.hosts)
				n.wantAllVotes(c.order, running, n.client(c.hosts))
			})
		})
	}
}

// wantAllVotes fails the test unless each locker gets a lock from all the named servers.
func (n *network) wantAllVotes(servers string, lockers ...*redlock.Locker) {
	for i, l := range lockers {
		key := fmt.Sprint("votes/", i)
		testutil.Lock(n.T, l.WithMaxWait(time.Minute), key)
		time.Sleep(5 * time.Second)
		for _, name := range []byte(servers) {
			if !n.servers[name].Exists(key) {
				n.Errorf("server %c has not voted for locker %d", name, i)
			}
		}
	}
}

// A server that is down may have the data for a majority, so doctor does not advise deleting anything.
func TestSwapBesideAServerThatIsDown(t *testing.T) {
	onNetwork(t, "abc", "", func(n *network) {
		n.servers['a'].Restart(true)
		n.rearrange("abc", "ba-")

		n.wantSwapAdvice(n.open("abc"), advice.StartOthers)
	})
}

// The vacated address is gone for good, so the operator puts a new server into the advised lists.
func TestSwapThatLosesAnAddress(t *testing.T) {
	onNetwork(t, "abc", "d", func(n *network) {
		n.rearrange("abc", "b-c")
		relist := advice.RelistSwapped.With("b:6379,c:6379", "a:6379,b:6379,c:6379")
		n.wantSwapAdvice(n.open("abc"), advice.StartVacated.With("b:6379", relist))

		for _, list := range []string{"dc", "adc"} {
			testutil.Must(n, n.open("abc").Change(n.Context(), addrs(list), schema.Settings{}, func(Step) {}))
		}
		n.wantAllVotes("bcd", n.client("acd"))
	})
}

// A majority has its data, but one of those servers fails while doctor runs.
func TestSwapBesideAServerThatFails(t *testing.T) {
	onNetwork(t, "abc", "", func(n *network) {
		n.servers['a'].Restart(true)
		n.rearrange("abc", "bac")

		var dials atomic.Int32
		d, err := Dialer(func(ctx context.Context, network, addr string) (net.Conn, error) {
			if addr[0] == 'c' && dials.Add(1) > 1 {
				return nil, syscall.ECONNREFUSED
			}
			return n.dial(ctx, network, addr)
		}).Open(addrs("abc"), redlock.Config{})
		testutil.Must(n, err)
		defer d.Close()
		n.wantSwapAdvice(d, advice.StartOthers)
	})
}

// A reset would erase the last record of a long MaxTTL. The operator's next lock would then end the restart wait
// while leases are still valid (A5), so doctor asks for the right setting first.
func TestSwapWithAShortMaxTTL(t *testing.T) {
	onNetwork(t, "abc", "", func(n *network) {
		const long = 2 * redlock.DefaultMaxTTL
		d := n.open("abc")
		testutil.Must(n, d.Change(n.Context(), nil, schema.Settings{MaxTTL: long}, func(Step) {}))
		d.Close()
		n.servers['a'].Restart(true)
		n.servers['c'].Restart(true)
		n.rearrange("abc", "bac")

		n.wantSwapAdvice(n.open("abc"), advice.RaiseMaxTTL.With(long))

		d, err := Dialer(n.dial).Open(addrs("abc"), redlock.Config{MaxTTL: long})
		testutil.Must(n, err)
		defer d.Close()
		n.wantSwapAdvice(d, advice.ResetSwapped.With("a:6379"))
	})
}

// wantSwapAdvice fails the test unless doctor gives this advice for the vacated address b.
func (n *network) wantSwapAdvice(d *Deployment, want advice.Do) {
	n.Helper()
	found := d.Diagnose(n.Context()).Findings
	if !slices.ContainsFunc(found, func(f Finding) bool { return f.Node == "b:6379" && f.Do == want.String() }) {
		n.Errorf("got %+v, want %q", found, want)
	}
}

// A majority has its data, but doctor was not given the address of a moved server. It must not advise deleting anything.
func TestSwapWithAPartialList(t *testing.T) {
	onNetwork(t, "abc", "", func(n *network) {
		n.servers['c'].Restart(true)
		n.rearrange("abc", "bac")

		want := advice.GiveAllAddrs.With(strings.Join(addrs("abc"), ","))
		for _, given := range []string{"a", "ac"} {
			n.wantSwapAdvice(n.open(given), want)
		}
		n.followAdvice("abc")
	})
}

// Servers that have kept their data vote at any address, so doctor only mentions the swap.
func TestSwapWithoutDataLoss(t *testing.T) {
	onNetwork(t, "abc", "", func(n *network) {
		n.rearrange("abc", "bac")

		found := n.open("abc").Diagnose(n.Context())
		var noted []string
		for _, f := range found.Findings {
			if f.Check == "addresses" {
				noted = append(noted, f.Node)
			}
		}
		if !slices.Equal(noted, addrs("ab")) || found.Count(Problem) > 0 {
			n.Errorf("got %+v, want notes for a and b", found.Findings)
		}
	})
}

// Stopping a server is refused if the node that it serves, whichever that is, is needed for a majority.
func TestCanStopAfterASwap(t *testing.T) {
	for name, c := range map[string]struct {
		order, down string
		want        []bool // for a, b and c
	}{
		"a swapped server is down":     {"acb", "b", []bool{false, false, true}},
		"two addresses share a server": {"abb", "", []bool{false, false, false}},
	} {
		t.Run(name, func(t *testing.T) {
			onNetwork(t, "abc", "", func(n *network) {
				n.rearrange("abc", c.order)
				for _, server := range []byte(c.down) {
					n.servers[server].SetFault(memory.Cut)
				}

				d := n.open("abc")
				s := d.Status(n.Context())
				for i, addr := range addrs("abc") {
					at := slices.IndexFunc(s.Nodes, func(n Node) bool { return n.Addr == addr })
					if at < 0 {
						n.Errorf("no node is at %s", addr)
					} else if got := d.CheckStopOfNode(s, s.Nodes[at]); got.Ready != c.want[i] {
						n.Errorf("got %+v, want Ready to be %v", got, c.want[i])
					}
				}
			})
		})
	}
}

// A given address that is no node's has a line too.
func TestDoctorShowsUnusedAddresses(t *testing.T) {
	onNetwork(t, "abc", "x", func(n *network) {
		found := n.open("abcxy").Diagnose(n.Context())
		if got := linesOf(found); !slices.Equal(got, addrs("abcxy")) {
			n.Fatalf("got lines for %v", got)
		}
		if !strings.Contains(found.Unused[0].State, "empty") || !strings.Contains(found.Unused[1].State, "refused") {
			n.Errorf("got %+v, want an empty server and a refusal", found.Unused)
		}
	})
}
