package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// An independent master may stop only while all the others grant locks. The integration tests cover
// Sentinel groups and clusters.
func TestCanStop(t *testing.T) {
	inWorld(t, func(w *world) {
		w.expect(w.run("status", "--can-stop", "a"), exitPass, "can be stopped now")
		w.expect(w.run("status", "--can-stop", "d"), exitFail, "not one of the nodes")
		w.expect(w.run("status", "--can-stop", "a:x"), exitUnknown, "--can-stop has an invalid port")
		w.expect(w.run("status", "--can-stop", "a", "--ready", "a"), exitUnknown, "either --ready or --can-stop")

		w.nodes[1].Restart(true)
		w.expect(w.run("status", "--can-stop", "a"), exitFail, "must keep running: b:6379")
		w.expect(w.run("status", "--can-stop", "a", "--json"), exitFail, `"addr":"a:6379","ready":false`)
		if r := w.run("status", "--can-stop", "a", "--json"); strings.Contains(fmt.Sprint(r), "missing") {
			w.Errorf("a node in its restart wait counts as missing: %v", r)
		}
		w.expect(w.run("status", "--can-stop", "b"), exitPass, "can be stopped now")
		time.Sleep(time.Minute) // b's restart wait
		w.expect(w.run("status", "--can-stop", "a"), exitPass, "can be stopped now")
	})
}

// A master with replicas must fail over before it stops, however healthy it is.
func TestCanStopRefusesAMasterWithReplicas(t *testing.T) {
	inWorld(t, func(w *world) {
		testutil.Replicate(w, w.nodes[3], 2)
		w.must("init", "-a", "d", "--replicas", "2")
		w.expect(w.run("status", "-a", "d", "--replicas", "2", "--can-stop", "d"), exitFail, "fail over first")
	})
}

// --can-stop passes exactly if a new client can still lock afterwards, and otherwise names the slow clocks.
func TestCanStopBesideSlowClocks(t *testing.T) {
	for _, c := range []struct{ addrs, slow, stop string }{
		{"a,b,c", "c", "a"},
		{"a,b,c", "c", "c"},
		{"a,b,c", "bc", "a"},
		{"a,b,c", "bc", "b"},
		{"a,b,c,d,e", "e", "a"},
		{"a,b,c,d,e", "de", "a"},
		{"a,b,c,d,e", "de", "e"},
	} {
		inWorld(t, func(w *world) {
			w.Setenv("REDLOCK_ADDRS", c.addrs)
			for _, name := range c.slow {
				w.nodes[name-'a'].SetAhead(-2 * time.Minute)
			}
			w.run("status")
			time.Sleep(time.Minute) // A node whose clock was set back goes through a restart wait.

			gate := w.run("status", "--can-stop", c.stop)
			if gate.code != exitPass {
				w.expect(gate, exitFail, "the clock of "+c.slow[:1]+":6379 is 2m0s behind")
			}
			w.nodes[c.stop[0]-'a'].SetFault(memory.Cut)
			if lock := w.run("lock", "--wait", "5s", "deploy"); (gate.code == exitPass) != (lock.code == exitPass) {
				w.Errorf("%+v: --can-stop returned %+v, and lock %+v", c, gate, lock)
			}
		}, "-a", c.addrs)
	}
}

// Where waiting cannot help, the checks pass and state the consequence.
func TestGatesWarn(t *testing.T) {
	const noMajority, twoHolders = "no lock can be acquired while it is stopped", "two holders"
	for _, c := range []struct {
		addrs, flags string
		want         []string
	}{
		{"a,b,c", "--can-stop a", nil},
		{"a,b,c", "--ready a", nil},
		{"a,b", "--can-stop a", []string{noMajority}},
		{"a", "--can-stop a", []string{noMajority, "tickets and finished jobs are lost"}},
		{"a,b,c", "--plain --can-stop a", []string{twoHolders, "Restart a node"}},
		{"a,b,c", "--plain --ready a", []string{twoHolders, "Restart a node"}},
		{"a", "--plain --can-stop a", []string{noMajority, twoHolders}},
	} {
		inWorld(t, func(w *world) {
			args := strings.Fields("status -a " + c.addrs + " " + c.flags)
			for _, o := range []outcome{w.run(args...), w.run(append(args, "--json")...)} {
				w.expect(o, exitPass, c.want...)
				if warns := strings.Contains(strings.ToLower(o.stdout), "warning"); warns != (c.want != nil) {
					w.Errorf("%+v: got %+v", c, o)
				}
			}
		}, "-a", c.addrs)
	}
}

// A ticket survives the nodes losing their data in turn, however late --ready is first asked.
func TestLateReadyRepairs(t *testing.T) {
	for _, isLarge := range []bool{false, true} {
		inWorld(t, func(w *world) {
			w.pretendOtherKeys(isLarge)
			w.must("lock", "--for", "24h", "deploy")
			for _, n := range w.nodes[:3] {
				w.wipe(n)
				w.expect(w.run("status", "--ready", n.Name), exitPass, "copied 1 ticket or finished job")
			}
			w.expect(w.run("lock", "--wait", "0", "deploy"), exitFail, "held by a ticket")
		})
	}
}

// A durable node has no restart wait, but misses the tickets that are issued while it is down.
func TestReadyRepairsADurableNode(t *testing.T) {
	for _, isLarge := range []bool{false, true} {
		inWorld(t, func(w *world) {
			w.pretendOtherKeys(isLarge)
			w.nodes[0].SetFault(memory.Cut)
			w.must("lock", "--for", "24h", "deploy")
			time.Sleep(time.Minute)
			w.nodes[0].Restart(false)
			w.nodes[0].SetFault(memory.Healthy)
			w.expect(w.run("status", "--ready", "a"), exitPass, "copied 1 ticket or finished job")
		}, "--durable")
	}
}

// If a ticket cannot be copied because another node is down, --ready says so, and --can-stop refuses. --ready
// passes, because a script may start that other node only afterward.
func TestReadyWhenRepairFails(t *testing.T) {
	const missing = "tickets and finished jobs may still be missing"
	for _, isLarge := range []bool{false, true} {
		inWorld(t, func(w *world) {
			w.pretendOtherKeys(isLarge)
			a, b, c := w.nodes[0], w.nodes[1], w.nodes[2]
			w.must("lock", "--for", "24h", "deploy")
			w.wipe(a)

			c.SetFault(memory.Cut) // One copy does not prove that the ticket is unused.
			w.expect(w.run("status", "--ready", "a"), exitPass, missing, "c:6379")
			w.expect(w.run("status", "--ready", "a", "--json"), exitPass, missing, `"warning":`)
			w.expect(w.run("status", "--ready", "b"), exitPass)
			w.expect(w.run("status", "--can-stop", "b"), exitFail, "c:6379")

			b.SetFault(memory.Cut)
			w.expect(w.run("status", "--ready", "a"), exitPass, missing)

			b.SetFault(memory.BlackHole)
			c.SetFault(memory.BlackHole)
			w.expect(w.run("status", "--ready", "a"), exitPass, missing)

			b.SetFault(memory.Healthy)
			c.SetFault(memory.Healthy)
			w.expect(w.run("status", "--ready", "a"), exitPass, "copied 1 ticket or finished job")

			c.SetFault(memory.Cut)
			w.expect(w.run("status", "--ready", "a"), exitPass)
		})
	}
}

// After an outage, a script starts the nodes one at a time, and waits for each. The second must become ready
// although it has missed a ticket, because the third is started only afterward.
func TestReadyWhileNodesStartInTurn(t *testing.T) {
	inWorld(t, func(w *world) {
		a, b, c := w.nodes[0], w.nodes[1], w.nodes[2]
		b.SetFault(memory.Cut)
		w.must("lock", "--for", "24h", "deploy")
		a.SetFault(memory.Cut)
		c.SetFault(memory.Cut)
		time.Sleep(time.Minute)

		for _, n := range []*memory.Node{a, b, c} {
			n.Restart(false)
			n.SetFault(memory.Healthy)
			w.run("status", "--ready", n.Name)
			time.Sleep(time.Hour)
			w.expect(w.run("status", "--ready", n.Name), exitPass)
		}
	}, "--durable")
}

// Machines that are switched off don't refuse connections. The first node to start must still become ready.
func TestReadyWhileOtherMachinesAreOff(t *testing.T) {
	inWorld(t, func(w *world) {
		time.Sleep(time.Minute)
		w.nodes[1].SetFault(memory.BlackHole)
		w.nodes[2].SetFault(memory.BlackHole)
		w.nodes[0].Restart(false)
		w.run("status", "--ready", "a")
		time.Sleep(time.Hour)
		w.expect(w.run("status", "--ready", "a"), exitPass)
	}, "--durable")
}

// A node that has never restarted stays ready when another goes down, even if that leaves a used ticket in doubt.
func TestReadyNodeStaysReadyWithoutAnother(t *testing.T) {
	inWorld(t, func(w *world) {
		b, c := w.nodes[1], w.nodes[2]
		ticket := w.must("lock", "--for", "24h", "deploy")
		value, _ := b.Get("deploy")
		w.must("unlock", ticket)
		testutil.Must(w, b.Set("deploy", value)) // b has missed the release.
		b.SetTTL("deploy", 24*time.Hour)
		c.SetFault(memory.Cut)

		w.must("lock", "--wait", "5s", "other")
		w.expect(w.run("status", "--ready", "a"), exitPass)
	})
}

// Staging starts from production's dumps, and its servers are down in turn, so the checks use production's nodes
// instead. They must not delete production's tickets, even if they cannot tell that staging is a copy.
func TestGatesOnAClone(t *testing.T) {
	for _, c := range []struct {
		flag     string
		isHidden bool // the originals of the servers that are up cannot be reached
	}{{"--ready", false}, {"--ready", true}, {"--can-stop", false}} {
		inWorld(t, func(w *world) {
			w.must("doctor")
			w.nodes = append(w.nodes, testutil.Server(w.T, "f:6379"))
			originals, clones := w.nodes[:3], w.nodes[3:]
			w.clone(originals, clones)
			w.must("lock", "--for", "24h", "deploy")

			for i := 1; i < len(clones); i++ {
				down := []*memory.Node{clones[i]}
				if c.isHidden {
					down = append(down, originals[0], originals[3-i])
				}
				for _, n := range down {
					n.SetFault(memory.Cut)
				}
				w.run("status", "-a", "d,e,f") // starts the restart waits
				time.Sleep(time.Minute)
				w.run("status", "-a", "d,e,f", c.flag, "d")
				for _, n := range down {
					n.SetFault(memory.Healthy)
				}
			}

			for _, n := range originals {
				if _, err := n.Get("deploy"); err != nil {
					w.Errorf("%+v: %s has lost the ticket", c, n.Name)
				}
			}
		})
	}
}

// Each of staging's servers stops just after it has answered its check, so that the repair reaches production.
func TestReadyOfACloneThatStops(t *testing.T) {
	inWorld(t, func(w *world) {
		originals, clones := w.startStaging()
		for _, n := range clones {
			w.checkWhileStopping(n, func(cmd string, _ []string) bool { return cmd == "DBSIZE" })
		}
		w.wantTicket(originals)
	})
}

// Each of staging's servers has a leftover of production's ticket, and stops just as the repair deletes it.
func TestReadyResendsNoWriteToTheOriginal(t *testing.T) {
	inWorld(t, func(w *world) {
		originals, clones := w.startStaging()
		ticket, _ := originals[0].Get("deploy")

		for _, n := range clones {
			n.Execute([]string{"SET", "deploy", ticket, "EX", "86400"})
			w.checkWhileStopping(n, func(cmd string, args []string) bool {
				return strings.HasPrefix(cmd, "EVAL") && slices.Contains(args, ticket)
			})
			n.Execute([]string{"DEL", "deploy"})
		}
		w.wantTicket(originals)
	})
}

// startStaging makes d, e and f a clone of production, which then gets the ticket "deploy".
func (w *world) startStaging() (originals, clones []*memory.Node) {
	w.must("doctor")
	w.nodes = append(w.nodes, testutil.Server(w.T, "f:6379"))
	originals, clones = w.nodes[:3], w.nodes[3:]
	w.clone(originals, clones)
	w.run("status", "-a", "d,e,f") // starts the restart waits
	time.Sleep(time.Minute)
	w.must("lock", "--for", "24h", "deploy")
	return originals, clones
}

// checkWhileStopping runs --ready for a server of staging, which stops instead of executing a matching command.
func (w *world) checkWhileStopping(n *memory.Node, matches func(cmd string, args []string) bool) {
	var hasStopped atomic.Bool
	n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
		if !matches(cmd, args) {
			return n.Answer(c, cmd, args...)
		}
		hasStopped.Store(true)
		n.SetFault(memory.Cut)
		return true
	})
	w.run("status", "-a", "d,e,f", "--ready", n.Name)
	if !hasStopped.Load() {
		w.Errorf("%s has not received the command", n.Name)
	}

	n.Server().SetPreHook(n.Answer)
	n.SetFault(memory.Healthy)
}

func (w *world) wantTicket(nodes []*memory.Node) {
	w.Helper()
	for _, n := range nodes {
		if !n.Exists("deploy") {
			w.Errorf("%s has lost the ticket", n.Name)
		}
	}
}

// Staging repairs a semaphore's slot while another of its servers is down. Production must not get the limit.
func TestReadyOnACloneCopiesNoLimit(t *testing.T) {
	const production, staging = "a,b,c,d,e", "f,g,h,i,j"
	inWorld(t, func(w *world) {
		originals, clones := w.cloneFiveNodes()
		w.run("status", "-a", staging) // starts the restart waits
		time.Sleep(time.Minute)

		w.must("lock", "-a", staging, "--for", "24h", "deploy")
		ticket, _ := clones[0].Get("deploy")
		slot := schema.SlotKey("pool", 0)
		for _, n := range clones[1:] {
			n.Execute([]string{"SET", slot, ticket, "EX", "86400"})
			n.Execute([]string{"SET", schema.LimitKey(slot), "5", "EX", "86400"})
		}
		clones[1].SetFault(memory.Cut)
		w.must("status", "-a", staging, "--ready", "f")

		if onClone, onOriginal := clones[0].Exists(schema.LimitKey(slot)), originals[1].Exists(schema.LimitKey(slot)); !onClone || onOriginal {
			w.Errorf("the limit was copied to the clone: %t, and to the original: %t", onClone, onOriginal)
		}
	}, "-a", production)
}

// A ticket cannot be copied to a node that is not in --addr, and every check says so.
func TestReadyWarnsOfAnUnrepairedKey(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("lock", "--for", "24h", "deploy")
		testutil.Replicate(w, w.nodes[0], 1)
		w.Setenv("REDLOCK_REPLICAS", "0")
		w.wipe(w.nodes[2])

		for range 3 {
			if got := w.run("status", "-a", "a,b", "--ready", "replica", "--json"); !strings.Contains(got.stdout, "may still be missing") {
				w.Errorf("got %+v, want a warning", got)
			}
		}
		w.run("status", "-a", "a,b,c", "--ready", "replica")
		if !w.nodes[2].Exists("deploy") {
			w.Error("c still lacks the ticket after a check with its address")
		}
	})
}

// A scan that fails for a passing reason must be repeated before the next node may be restarted.
func TestReadyFailsIfItsScanIsCutShort(t *testing.T) {
	inWorld(t, func(w *world) {
		a := w.nodes[0]
		w.must("lock", "--for", "24h", "deploy")
		w.wipe(a)
		a.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			if cmd == "DBSIZE" { // The scan comes next.
				c.WriteInt(0)
				a.Server().SetPreHook(func(c *server.Peer, _ string, _ ...string) bool {
					c.WriteError("LOADING Redis is loading the dataset in memory")
					return true
				})
				return true
			}
			return a.Answer(c, cmd, args...)
		})
		w.expect(w.run("status", "--ready", "a"), exitFail, "may still be missing")
	})
}

func TestReadyWithoutPermissionToScan(t *testing.T) {
	inWorld(t, func(w *world) {
		for _, n := range w.nodes {
			n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
				if cmd == "SCAN" {
					c.WriteError("NOPERM this user has no permissions to run the 'scan' command")
					return true
				}
				return n.Answer(c, cmd, args...)
			})
		}
		w.wipe(w.nodes[0])
		w.expect(w.run("status", "--ready", "a"), exitPass, "may still be missing", "'scan'")
	})
}

// Beside many other keys, --ready scans each node once, and only if a restart may have made that necessary.
func TestReadyScansLargeNodesOnce(t *testing.T) {
	inWorld(t, func(w *world) {
		pages := w.pretendOtherKeys(true)
		wantScans := func(want int64, code int, args ...string) {
			w.Helper()
			pages.Store(0)
			w.expect(w.run(append([]string{"status"}, args...)...), code)
			if got := pages.Load(); got != want*otherPages {
				w.Errorf("%q scanned %d pages, want %d", args, got, want*otherPages)
			}
		}

		w.must("lock", "--for", "24h", "deploy")
		wantScans(0, exitPass, "--ready", "a")

		w.wipe(w.nodes[0])
		wantScans(3, exitPass, "--ready", "a")
		if !w.nodes[0].Exists("deploy") {
			w.Error("a still lacks the ticket")
		}

		testutil.Replicate(w, w.nodes[0], 1)
		wantScans(0, exitFail, "--ready", "no-such-replica")
		wantScans(0, exitFail, "--can-stop", "no-such-replica")
	})
}

// A large node is not scanned while its replica is down. If the replica returns during the check, --ready must still fail.
func TestReadyDoesNotPassWithoutItsScan(t *testing.T) {
	inWorld(t, func(w *world) {
		w.pretendOtherKeys(true)
		w.must("lock", "--for", "24h", "deploy")
		w.wipe(w.nodes[0])

		var options []*redis.Options
		for _, n := range w.nodes[:3] {
			options = append(options, testutil.Options(n.Name, n.Connect))
		}
		d := inspect.To(options, redlock.Config{}, nil)
		defer d.Close()

		down, back := inspect.Server{Error: "connection refused"}, inspect.Server{Ready: true}
		for _, atFirst := range []inspect.Server{down, back} {
			s := d.Status(w.ctx)
			got := back.After(d.Recover(w.ctx, s, s.Nodes, func() inspect.Server { return atFirst }))
			if isRepaired := w.nodes[0].Exists("deploy"); got.Ready != isRepaired || isRepaired != atFirst.Ready {
				w.Errorf("after %+v: got %+v, and the node has the ticket: %t", atFirst, got, isRepaired)
			}
		}
	})
}

// clone gives each of the clones the identity of the corresponding original, as starting it from a dump does.
func (w *world) clone(originals, clones []*memory.Node) {
	for i, original := range originals {
		for _, key := range []string{schema.MetaKey, schema.NodesKey, schema.ServersKey} {
			value, err := original.Get(key)
			testutil.Must(w, err)
			testutil.Must(w, clones[i].Set(key, value))
		}
	}
}

// cloneFiveNodes starts f to j as a clone of the deployment a to e.
func (w *world) cloneFiveNodes() (originals, clones []*memory.Node) {
	w.must("doctor", "-a", "a,b,c,d,e")
	for _, name := range "fghij" {
		w.nodes = append(w.nodes, testutil.Server(w.T, string(name)+":6379"))
	}
	originals, clones = w.nodes[:5], w.nodes[5:]
	w.clone(originals, clones)
	return originals, clones
}

// wipe restarts a node without its data, and lets its restart wait pass long ago without a repair.
func (w *world) wipe(n *memory.Node) {
	n.Restart(true)
	w.must("status")
	time.Sleep(time.Hour)
}

// otherPages is the number of pages that pretendOtherKeys adds to a scan.
const otherPages = 300

// pretendOtherKeys makes each node report a million keys if isLarge is set, and return the key "deploy" only on the
// last page of a scan. It returns the number of pages that have been scanned.
func (w *world) pretendOtherKeys(isLarge bool) *atomic.Int64 {
	pages := new(atomic.Int64)
	if !isLarge {
		return pages
	}

	for _, n := range w.nodes {
		n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			switch cmd {
			case "DBSIZE":
				c.WriteInt(1_000_000)
			case "SCAN":
				pages.Add(1)
				cursor, _ := strconv.Atoi(args[0])
				var keys []string
				if cursor+1 == otherPages {
					keys = []string{"deploy"}
				}
				c.WriteLen(2)
				c.WriteBulk(strconv.Itoa((cursor + 1) % otherPages))
				c.WriteStrings(keys)
			default:
				return n.Answer(c, cmd, args...)
			}
			return true
		})
	}
	return pages
}

// A stopped node need not refuse connections: a container's name disappears with it, and a machine on the same
// network has no route. The node that starts before it must still become ready.
func TestReadyWhileAnotherNodeIsUnreachable(t *testing.T) {
	for name, why := range map[string]error{
		"refused":      syscall.ECONNREFUSED,
		"no route":     syscall.EHOSTUNREACH,
		"unknown host": &net.DNSError{Err: "no such host", Name: "c", IsNotFound: true},
		"hang-up":      io.EOF, // as from a proxy whose server is down
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				b := w.nodes[1]
				b.SetFault(memory.Cut)
				w.must("lock", "--for", "24h", "deploy")
				b.SetFault(memory.Healthy)

				w.ctx = context.WithValue(w.ctx, dialerKey{}, inspect.Dialer(func(ctx context.Context, network, addr string) (net.Conn, error) {
					if addr == "c:6379" {
						return nil, &net.OpError{Op: "dial", Net: network, Err: why}
					}
					return w.dial(ctx, network, addr)
				}))
				w.run("status", "--ready", "b")
				time.Sleep(time.Hour)
				w.expect(w.run("status", "--ready", "b"), exitPass)
			})
		})
	}
}

// A clone's masters have replicas, and one master is down. Checking a replica must not delete the original's tickets.
func TestReadyOfAClonesReplica(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("doctor")
		w.nodes = append(w.nodes, testutil.Server(w.T, "f:6379"))
		originals, clones := w.nodes[:3], w.nodes[3:]
		w.clone(originals, clones)
		for _, n := range clones {
			testutil.Replicate(w, n, 1)
		}
		w.must("lock", "--for", "24h", "deploy")

		for _, down := range clones[1:] {
			down.SetFault(memory.Cut)
			w.run("status", "-a", "d,e,f") // starts the restart waits
			time.Sleep(time.Minute)
			w.run("status", "-a", "d,e,f", "--ready", "replica")
			down.SetFault(memory.Healthy)
		}
		for _, n := range originals {
			if _, err := n.Get("deploy"); err != nil {
				w.Errorf("%s has lost the ticket", n.Name)
			}
		}
	})
}

// Keys that only an unlisted node is missing, and that the check therefore cannot copy, do not slow it down.
func TestReadyDoesNotWaitForAnotherNodesKeys(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("lock", "--for", "24h", "deploy")
		ticket, _ := w.nodes[0].Get("deploy")
		for i := range 1000 {
			for _, n := range w.nodes[:2] {
				key := fmt.Sprint("key", i)
				testutil.Must(w, n.Set(key, ticket))
				n.SetTTL(key, 24*time.Hour)
			}
		}

		began := time.Now()
		w.must("status", "-a", "a,b", "--ready", "a")
		if took := time.Since(began); took > time.Second { // a probe's timeout, in fake time
			w.Errorf("the check took %v", took)
		}
	})
}

// The nodes start in turn, and b has missed a ticket. It can be copied once c is up, so the last check does that.
func TestLastReadyCompletesTheRepair(t *testing.T) {
	inWorld(t, func(w *world) {
		b, c := w.nodes[1], w.nodes[2]
		b.SetFault(memory.Cut)
		w.must("lock", "--for", "24h", "deploy")
		c.SetFault(memory.Cut)
		time.Sleep(time.Minute)

		b.Restart(false)
		b.SetFault(memory.Healthy)
		w.run("status", "--ready", "b")
		c.Restart(false)
		c.SetFault(memory.Healthy)
		last := w.run("status", "--ready", "c")
		if _, err := b.Get("deploy"); err != nil {
			w.Errorf("b is missing the ticket, and the last check returned %+v", last)
		}
	}, "--durable")
}

// Staging is a clone that has learned its own addresses, and uses the same key as production. One of its servers is
// down when --ready checks another, so the repair is the first to fall back to production's node. It must
// not write there.
func TestReadyFallsBackDuringTheRepair(t *testing.T) {
	const production, staging = "a,b,c,d,e", "f,g,h,i,j"
	inWorld(t, func(w *world) {
		originals, clones := w.cloneFiveNodes()
		w.must("lock", "-a", production, "--for", "24h", "deploy")
		want, _ := originals[0].Get("deploy")
		w.run("status", "-a", staging) // starts the restart waits, and stores the addresses
		time.Sleep(time.Minute)
		w.must("lock", "-a", staging, "--for", "24h", "deploy")

		for _, down := range clones[1:4] {
			clones[0].Execute([]string{"DEL", "deploy"}) // The node in question has missed staging's ticket.
			down.SetFault(memory.Cut)
			w.run("status", "-a", staging, "--ready", "f")
			down.SetFault(memory.Healthy)
		}
		for _, n := range originals {
			if got, _ := n.Get("deploy"); got != want {
				w.Errorf("%s has %q instead of production's ticket %q", n.Name, got, want)
			}
		}
	}, "-a", production)
}

// The check of a replica does not change a master that --addr omits, but says if that master lacks a ticket.
func TestReadyWarnsOfAnUnlistedMaster(t *testing.T) {
	inWorld(t, func(w *world) {
		w.must("lock", "--for", "24h", "deploy")
		testutil.Replicate(w, w.nodes[0], 1)
		w.Setenv("REDLOCK_REPLICAS", "0")
		w.nodes[2].Execute([]string{"DEL", "deploy"})

		got := w.run("status", "-a", "a,b", "--ready", "replica", "--json")
		if !strings.Contains(got.stdout, "a node that lacks one was not reached at an address in --addr") {
			w.Errorf("got %+v, want a warning", got)
		}
	})
}
