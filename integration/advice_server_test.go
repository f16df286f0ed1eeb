package main

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file follows the advice that starts, stops or reconfigures independent masters.

const (
	restartNode        = "Restart a node"
	correctClock       = "Correct a clock"
	restoreDefaultUser = "Restore the default user's permissions"
)

// asClient makes the shell use the clients' Redis user.
var asClient = exporting("REDLOCK_USER=locks", "REDLOCK_PASSWORD_FILE=password")

// revoking returns the action that changes the rules of the clients' user on the first node, and
// runs doctor as that user.
func revoking(rules ...any) func(*site) {
	return func(s *site) {
		s.nodes[0].must(append([]any{"ACL", "SETUSER", "locks"}, rules...)...)
		asClient(s)
	}
}

// granting returns the action that gives the clients' user the rules that match pattern in the advice.
func granting(pattern string) func(*site, string) {
	return func(s *site, text string) {
		s.exports = nil
		s.reconfigure(s.nodes[:1], "ACL SETUSER locks "+s.quoteRules(text, pattern))
		asClient(s)
	}
}

// quoteRules returns the ACL rules that match pattern in the advice, as shell words.
func (s *site) quoteRules(advice, pattern string) string {
	return "'" + strings.Join(strings.Fields(s.quote(advice, pattern)), "' '") + "'"
}

var serverAdvice = []adviceRow{
	{
		name: "a missing permission", says: says(advice.GrantOrAddUser), procedure: reconfigure,
		provoke: revoking("-@scripting"), follow: granting(`~quorumlock:\* .* \+info`),
	},
	{
		name: "a user that the application shares", says: says(advice.GrantOrAddUser), procedure: reconfigure,
		provoke: func(s *site) {
			for _, n := range s.nodes {
				n.must("ACL", "SETUSER", "shop", "on", ">SHOP", "~orders/*", "~carts/*", "&*", "+@all")
			}
			exporting("REDLOCK_USER=shop", "REDLOCK_PASSWORD_FILE=", "REDLOCK_PASSWORD=SHOP")(s)
		},
		follow: func(s *site, text string) {
			s.quote(text, `create a separate one`)
			s.exports = nil
			s.reconfigure(s.nodes, "ACL SETUSER shop-locks on '>LOCKS' '~orders/*' "+s.quoteRules(text, `~quorumlock:\* .* \+info`))
			exporting("REDLOCK_USER=shop-locks", "REDLOCK_PASSWORD_FILE=", "REDLOCK_PASSWORD=LOCKS")(s)

			app := redis.NewClient(&redis.Options{Addr: s.shared.addr(), Username: "shop", Password: "SHOP"})
			defer app.Close()
			testutil.Must(s.t, app.Publish(s.t.Context(), "events", "paid").Err())
			testutil.Must(s.t, app.Keys(s.t.Context(), "carts/*").Err())
		},
	},
	{
		name: "no channels", says: says(advice.GrantOrAddUser), procedure: reconfigure, slow: true,
		provoke: revoking("resetchannels"), follow: granting(`~quorumlock:\* .* \+info`),
	},
	{
		name: "no turns in Plain mode", says: says(advice.Grant), procedure: reconfigure,
		setUp: plainMasters(3), provoke: revoking("resetkeys", "~orders/*"), follow: granting(`~quorumlock:\*`),
	},
	{
		name: "no INFO", says: says(advice.GrantInfo), procedure: reconfigure, slow: true,
		provoke: revoking("-info"), follow: granting(`\+info`),
	},
	{
		name: "little memory", says: says(advice.AddMemory), procedure: reconfigure,
		provoke: func(s *site) {
			const filler = 50 << 20
			s.shared.must("SETRANGE", "filler", filler, "x")
			used, _ := strconv.Atoi(strings.TrimPrefix(s.quote(s.shared.must("INFO", "memory"), `used_memory:\d+`), "used_memory:"))
			s.shared.must("CONFIG", "SET", "maxmemory", used+filler/8)
		},
		follow: func(s *site, _ string) { s.reconfigure([]*machine{s.shared}, "CONFIG SET maxmemory 1gb") },
	},
	{
		name: "only snapshots", says: says(advice.KeepWriting), procedure: reconfigure,
		setUp: func(s *site) {
			s.edit("appendonly yes", "appendonly no")
			s.edit(`save ""`, "save 3600 1") // as by default
			s.setUp(3)
		},
		follow: func(s *site, text string) {
			s.setAsAdvised(text, s.nodes...)
			s.restart(s.shared)
		},
	},
	{
		name: "an application on the default user", says: says(advice.RestoreDefaultUser), procedure: restoreDefaultUser,
		setUp: func(s *site) {
			s.edit(defaultUser.FindString(s.conf), "user default on nopass ~carts/* +@all\n")
			s.setUp(3)
		},
		follow: func(s *site, _ string) {
			app := redis.NewClient(&redis.Options{Addr: s.shared.addr()})
			defer app.Close()
			testutil.Must(s.t, app.Get(s.t.Context(), appKey).Err())
			s.restoreDefaultUser("user=default", func() {
				s.reconfigure(s.nodes, "ACL SETUSER shop on '>SHOP' '~carts/*' +@all")
				_ = s.bystanders.app.Close()
				s.bystanders.app = redis.NewClient(&redis.Options{Addr: s.shared.addr(), Username: "shop", Password: "SHOP"})
			})
		},
	},
	{
		name: "locks dropped in a restart", says: says(advice.RestoreDefaultUser), procedure: restoreDefaultUser, slow: true,
		setUp: func(s *site) {
			s.edit(defaultUser.FindString(s.conf), "user default off\n")
			s.setUp(3)
		},
		provoke: func(s *site) {
			shutDown(s.nodes[0])
			boot(s.nodes[0])
			s.exits(0, "until redlock status --ready 10.0.0.1; do sleep 5; done")
		},
		follow: func(s *site, _ string) { s.restoreDefaultUser("none", func() {}) },
	},
	{
		name: "a durable node loses its setting", says: says(advice.RestoreDurability),
		setUp: durableMasters, provoke: syncEverySecond,
		follow: func(s *site, text string) {
			s.reconfigure(s.nodes, "CONFIG SET "+s.quote(text, `appendfsync \w+`))
		},
	},
	{
		name: "durability is given up", says: says(advice.RestoreDurability), procedure: "Make the nodes no longer durable",
		setUp: durableMasters, provoke: syncEverySecond,
		follow: func(s *site, _ string) { s.clearDurableMark() },
	},
	{
		name: "a restart", says: says(advice.Restart), procedure: restartNode, remains: true, slow: true,
		follow: restartEach,
	},
	{
		name: "a restart in Plain mode", says: says(advice.RestartPlain), remains: true, slow: true,
		setUp: plainMasters(3), follow: restartPlain, procedure: restartNode,
	},
	{
		name: "an old Redis", says: says(advice.Upgrade), procedure: restartNode, slow: true,
		setUp: func(s *site) {
			s.machines[0].program = s.redisSix()
			s.setUp(3)
		},
		follow: func(s *site, _ string) {
			s.nodes[0].program = ""
			s.restart(s.nodes[0])
		},
	},
	{
		name: "new servers", says: says(advice.StartClient), slow: true,
		provoke: func(s *site) {
			startEmpty(s.machines[3])
			s.exportAddresses(s.machines[3].addr())
		},
		follow: func(s *site, _ string) {
			crash(s.machines[3])
			s.exports = nil
			s.change(1, 2, 3, 4, 5)
		},
	},
	{
		name: "an empty database beside the clients'", says: says(advice.StartClient),
		provoke: func(s *site) { s.exportURLs("redis://ADDR/2") },
		follow: func(s *site, text string) {
			s.quote(text, `do not lock here`)
			useClientsAddresses(s, text)
		},
	},
	{
		name: "Plain clients without --plain", says: says(advice.StartClient),
		setUp:   plainMasters(3),
		provoke: func(s *site) { s.flags = "" },
		follow:  addFlags("--plain"),
	},
	{
		name: "one node is empty and one is down", says: says(advice.StartOthers), procedure: noMajority, slow: true, emptiesNode: true,
		provoke: func(s *site) {
			crash(s.nodes[0])
			shutDown(s.nodes[1])
			startEmpty(s.nodes[0])
		},
		follow: func(s *site, _ string) {
			s.recoverBy(func() { boot(s.nodes[1]) })
		},
	},
	{
		name: "two servers for one node", says: says(advice.StopOldServer), procedure: "Replace a machine", slow: true, emptiesNode: true,
		provoke: func(s *site) {
			s.moveAddress(s.nodes[0], s.machines[3])
		},
		follow: func(s *site, _ string) {
			s.follow("Replace a machine", skipped, func(*step) { shutDown(s.machines[3]) }, skipped, typed)
		},
	},
	{
		name: "a server of another deployment", says: says(advice.RestoreAddress), slow: true, emptiesNode: true,
		provoke: func(s *site) {
			stranger := s.machines[3]
			startEmpty(stranger)
			s.exits(0, "REDLOCK_ADDRS=10.0.0.4 redlock init --new")
			crash(s.nodes[0])
			takePlace(stranger, s.nodes[0])
		},
		follow: func(s *site, text string) {
			s.exits(0, "admin 10.0.0.1 "+s.quote(text, `DEL( quorumlock:\w+)+`))
			s.exits(0, "until redlock doctor; do sleep 5; done")
		},
	},
	{
		name: "two slow clocks", says: says(advice.CorrectClock), procedure: correctClock, slow: true,
		setUp: withClocks(-11*time.Second, -11*time.Second, 0), follow: slewClocks,
	},
	{
		name: "a fast clock", says: says(advice.CorrectClock), procedure: correctClock, slow: true,
		setUp: withClocks(11*time.Second, 0, 0), follow: slewClocks,
	},
	{
		name: "a clock that is hours ahead", says: says(advice.CorrectClock), slow: true, emptiesNode: true,
		setUp:   withClocks(0, 0, 0),
		provoke: func(s *site) { testutil.Must(s.t, s.nodes[0].clock.Step(5*time.Hour)) },
		follow: func(s *site, _ string) {
			s.wantOutput(procedures(s.t)[correctClock], "[replace that machine](#replace-a-machine)")
			s.nodes[0].clock = nil
			crash(s.nodes[0])
			s.follow("Replace a machine", skipped, skipped, func(*step) { startEmpty(s.nodes[0]) }, typed)
		},
	},
	{
		name: "keys that the user cannot read", says: says(advice.RepairAsAdmin), remains: true, slow: true, emptiesNode: true,
		provoke: func(s *site) {
			for _, n := range s.nodes {
				n.must("ACL", "SETUSER", "monitor", "on", ">PASSWORD", "~quorumlock:*", "&*", "+@all")
			}
			s.conf += "user monitor on >PASSWORD ~quorumlock:* &* +@all\n"
			s.stopClients() // They could otherwise repair the keys.
			crash(s.nodes[0])
			startEmpty(s.nodes[0])
			exporting("REDLOCK_USER=monitor", "REDLOCK_PASSWORD_FILE=password")(s)
		},
		follow: func(s *site, text string) {
			s.exports = nil
			s.exits(0, s.quote(text, "redlock nodes set")+" "+addresses(s.nodes))
			s.wantKeys(s.nodes...)
			s.restartClients()
		},
	},
	{
		name: "a ticket in doubt", says: says(advice.FreeTicket), slow: true, emptiesNode: true,
		provoke: func(s *site) {
			s.exits(0, "redlock lock --for 1h orders/doubt >doubt")
			s.nodes[1].must("DEL", "orders/doubt")
			crash(s.nodes[0])
			startEmpty(s.nodes[0])
		},
		follow: func(s *site, text string) {
			s.try(strings.Replace(s.quote(text, "redlock unlock TICKET"), "TICKET", `"$(cat doubt)"`, 1)) // It cannot confirm the release.
			s.exits(0, "redlock run --wait 1m orders/doubt -- true")
		},
	},
}

// restoreDefaultUser follows the procedure. Its first step must print listed, and moveApp is its second.
func (s *site) restoreDefaultUser(listed string, moveApp func()) {
	s.t.Helper()
	s.follow(restoreDefaultUser,
		func(st *step) { s.wantOutput(st.run("NODE", s.shared.cli()), listed) },
		func(*step) { moveApp() },
		func(st *step) {
			s.edit(defaultUser.FindString(s.conf), st.says("user default off ~* &* +@all")+"\n")
			onEachNode(st)
		},
		func(st *step) {
			st.typed = true
			for _, n := range s.nodes {
				if n.hasDropped() {
					shutDown(n)
					boot(n)
					st.run("ADDRESS", n.addr())
				}
			}
		},
	)
}

func durableMasters(s *site) {
	s.setUp(3)
	s.makeDurable()
}

func syncEverySecond(s *site) { s.nodes[0].must("CONFIG", "SET", "appendfsync", "everysec") }

func restartEach(s *site, _ string) {
	for _, n := range s.nodes {
		s.restart(n)
	}
}

// restartPlain restarts one node empty. It cannot stay stopped for an hour-long job, which the other two keep.
// TestRestartPlainNodes restarts all nodes in fake time.
func restartPlain(s *site, text string) {
	factor, err := strconv.ParseFloat(strings.TrimSuffix(s.quote(text, `[\d.]+ times`), " times"), 64)
	testutil.Must(s.t, err)

	shutDown(s.nodes[0])
	time.Sleep(time.Duration(factor * float64(redlock.DefaultTTL)))
	startEmpty(s.nodes[0])
	s.followed = append(s.followed, restartNode)
}

// withClocks returns the setup for masters whose clocks are ahead by the given amounts.
func withClocks(offsets ...time.Duration) func(*site) {
	return func(s *site) {
		s.giveClocks(s.machines[:len(offsets)]...)
		for i, offset := range offsets {
			testutil.Must(s.t, s.machines[i].clock.Step(offset))
		}
		s.setUp(len(offsets))
	}
}

// slewClocks follows the procedure, and imitates chrony at its fastest.
func slewClocks(s *site, _ string) {
	const slew = 1.0 / 12
	s.exits(0, "redlock lock --for 1h orders/timed >timed")
	began := time.Now()

	s.follow(correctClock,
		func(*step) {
			for _, n := range s.nodes {
				switch ahead := n.ahead(); {
				case ahead > time.Second:
					testutil.Must(s.t, n.clock.Rate(1-slew))
				case ahead < -time.Second:
					testutil.Must(s.t, n.clock.Rate(1+slew))
				}
			}
		},
		typed,
		skipped,
	)

	for _, n := range s.nodes {
		testutil.Must(s.t, n.clock.Rate(1))
		left, err := n.do("PTTL", "orders/timed").Int64()
		if least := time.Hour - time.Since(began)*6/5 - time.Second; err != nil || left < least.Milliseconds() {
			s.t.Errorf("the ticket has %d ms left on %s, %v, want at least %v", left, n.addr(), err, least)
		}
	}
}

// ahead returns how far the server's clock is ahead, to the second.
func (m *machine) ahead() time.Duration {
	now, err := m.do("TIME").Int64Slice()
	testutil.Must(m.site.t, err)
	return time.Until(time.Unix(now[0], now[1]*1000)).Round(time.Second)
}

// disguisedRedis returns a copy of redis-server in which a string is replaced by another of the same length.
func (s *site) disguisedRedis(old, new string) string {
	s.t.Helper()
	if runtime.GOOS != "linux" {
		s.t.Skip("only Linux runs a modified program without a signature")
	}
	path, err := exec.LookPath("redis-server")
	testutil.Must(s.t, err)
	program := []byte(read(s.t, path))
	if !bytes.Contains(program, []byte(old)) {
		s.t.Fatalf("redis-server does not contain %q", old)
	}

	// Another test's child process could inherit a file that this process is writing, and keep it busy.
	copied := s.path("redis-server")
	write(s.t, copied+".data", string(bytes.ReplaceAll(program, []byte(old), []byte(new))))
	testutil.Must(s.t, exec.Command("cp", copied+".data", copied).Run())
	testutil.Must(s.t, os.Chmod(copied, 0o700))
	return copied
}

// redisSix returns a redis-server that reports version 6.0.
func (s *site) redisSix() string {
	s.t.Helper()
	output, err := exec.Command("redis-server", "--version").Output()
	testutil.Must(s.t, err)
	version := strings.TrimPrefix(regexp.MustCompile(`v=[\d.]+`).FindString(string(output)), "v=")
	return s.disguisedRedis(version+"\x00", fmt.Sprint("6.0", version[3:], "\x00"))
}
