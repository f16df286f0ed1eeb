package members

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/quorum"
)

// nodeAt returns a node that has reported info, and whose address leads to a single server.
func nodeAt(addr string, info Info) (o observedState) {
	o.addr = addr
	o.info = info
	o.passedCheck = true
	return o
}

func (o observedState) standingFor(memberID string) observedState {
	o.memberID = memberID
	return o
}

// A client adopts the newest list that any node has, and propagates it. A node that has lost its data
// receives the list only if a majority vouches for it or all nodes respond, because otherwise a newer
// list may have been lost too.
func TestDecide(t *testing.T) {
	lists := map[byte]*Configuration{}
	for name, nodes := range map[byte]string{'1': "abc", '2': "abd", '3': "ade"} {
		lists[name] = &Configuration{Number: 1}
		if name == '2' { // replaces 1
			lists[name].Number = 2
		}
		for _, id := range strings.Split(nodes, "") {
			lists[name].Nodes = append(lists[name].Nodes, Member{ID: id, Addrs: []string{id}})
		}
	}
	s := schema.Settings{MaxTTL: time.Second, Nodes: 3}
	// Each node is written as its name followed by its list number: 0 for no list, - for no data, ? for
	// no reply, and a trailing ! for a stale reply. The result shows which nodes may vote, and which
	// receive the list.
	for nodes, want := range map[string]string{
		"a1 b1 c1":    "abc ",
		"a1 b1 c?":    "ab ",
		"a1 b? c?":    "a ",
		"a1 b1 c-":    "ab c",
		"a1 b? c-":    "a ",
		"a1 b1! c-":   "ab ",
		"a1 b- c-":    "a bc",
		"a- b- c-":    " ", // all are new: they get settings first
		"a0 b0 c0":    "abc abc",
		"a0 b0 c?":    "ab ",
		"a1 b0 c0":    "abc bc",
		"a1 b3 c1":    " ", // both lists were the first one somewhere
		"a2 b1 d1":    "abd bd",
		"a2 b? d-":    "a ",
		"a1 b1 c1 d-": "abc ", // a client that was given another node
	} {
		observed, m := []observedState(nil), &Layout{}
		for _, n := range strings.Fields(nodes) {
			o := nodeAt(n[:1], Info{Info: schema.Info{Clock: 1, Run: n[:1], Meta: "set", Settings: s, ID: n[:1]}, Conf: lists[n[1]]})
			o.hasStaleInfo = len(n) > 2
			switch n[1] {
			case '-':
				o.info = Info{Info: schema.Info{Clock: 1, Run: n[:1]}}
			case '?':
				o.info = Info{}
			}
			if l := o.info.Conf; l.number() > m.Conf.number() {
				m.Conf = l
			}
			if o.info.Conf != nil {
				text, _ := json.Marshal(o.info.Conf)
				o.info.Nodes = o.addr + " " + string(text)
			}
			observed = append(observed, o)
		}
		rule, votes, updates := quorum.Set(0), "", ""
		for i := range observed {
			if o := &observed[i]; m.Conf == nil || m.Conf.has(o.addr) {
				rule = rule.With(i)
				if m.Conf != nil {
					o.memberID = o.addr
				}
			}
		}
		m.Rule = quorum.Majorities(rule, 0)
		c := census{observed: observed, layout: m, settings: s}
		for i, o := range c.decideLists() {
			// A call that began while the server was a voter must ask again.
			if o.excluded != nil && o.excluded.Permanent && !rule.Has(i) {
				t.Errorf("%s: %s is no voter, and its error ends calls: %v", nodes, observed[i].addr, o.excluded)
			}
			if o.excluded == nil && observed[i].info.Clock > 0 {
				votes += observed[i].addr
			}
			if strings.Contains(o.update.Nodes, "{") {
				list := parseConfiguration(o.update.Nodes)
				if list == nil || !slices.ContainsFunc(list.Nodes, func(m Member) bool { return m.ID == observed[i].addr }) {
					t.Errorf("%s: %s gets %q", nodes, observed[i].addr, o.update.Nodes)
				}
				updates += observed[i].addr
			}
		}
		if got := votes + " " + updates; got != want {
			t.Errorf("%s: got %q, want %q", nodes, got, want)
		}
	}
}

// Before the nodes have a list, only their IDs show that two servers have the same data, for example because one
// was started from the other's backup. Only the first of them votes.
func TestServersWithTheSameDataVoteOnce(t *testing.T) {
	settings := schema.Settings{MaxTTL: time.Second, Nodes: 3}
	for ids, want := range map[string]string{"xyz": "abc", "xxz": "ac", "xyx": "ab", "xxx": "a"} {
		var observed []observedState
		for i, addr := range []string{"a", "b", "c"} {
			info := schema.Info{Clock: 1, Run: addr, Meta: "set", Settings: settings, ID: ids[i : i+1]}
			observed = append(observed, nodeAt(addr, Info{Info: info}))
		}

		decisions, _ := decide(observed, &Layout{Rule: quorum.Majorities(quorum.All(3), 0)}, settings)

		voters := ""
		for i, d := range decisions {
			if d.excluded == nil {
				voters += observed[i].addr
			}
		}
		if voters != want {
			t.Errorf("with the IDs %s, the voters are %q, want %q", ids, voters, want)
		}
	}
}

// A client follows a list of 64 nodes whose addresses differ from its own. One address then points to a
// different server.
func TestManyOtherNames(t *testing.T) {
	list, options := &Configuration{Number: 1}, []*redis.Options(nil)
	for i := range quorum.MaxNodes {
		options = append(options, &redis.Options{Network: "unix", Addr: fmt.Sprint("/none/", i)})
		list.Nodes = append(list.Nodes, Member{ID: fmt.Sprint(i), Addrs: []string{fmt.Sprint("/other/", i)}})
	}
	g := Open(options, Config{Timeout: time.Second, Logger: slog.New(slog.DiscardHandler)})
	first := g.Members.Load().adapters[0]
	g.view.responded = quorum.All(quorum.MaxNodes)  // The other addresses have failed, so they lead to no other deployment.
	for _, id := range []string{"0", "none", "1"} { // the last reply arrives after the node has been removed
		g.setInfo(first, Info{Info: schema.Info{Clock: 1, Run: id, ID: id}, Conf: list}, clock.Now(), 0)
	}
	if m := g.Members.Load(); len(m.Voters) != quorum.MaxNodes || m.Voters[0].Addr() != "/other/0" || m.Voters[1].Addr() != "/other/1" {
		t.Errorf("got %d members, at %s, %s and so on", len(m.Voters), m.Voters[0].Addr(), m.Voters[1].Addr())
	}
	_, _ = g.Close(t.Context())
}

// A machine-local address stays in the list only until a client supplies another one. No address may
// contain terminal control characters.
func TestLocalAddresses(t *testing.T) {
	list := &Configuration{Number: 1, Nodes: []Member{{ID: "a"}}}
	for _, step := range [][2]string{{access.FailoverAddr, access.FailoverAddr}, {"[::1]:6379", access.FailoverAddr + " [::1]:6379"},
		{"a:6379", "a:6379"}, {access.FailoverAddr, "a:6379"}, {"127.0.0.1:6379", "a:6379"}} {
		o := nodeAt(step[0], Info{Info: schema.Info{ID: "a", Clock: 1}, Conf: list})
		o.given = true
		list = parseConfiguration("a " + list.encode([]observedState{o}))
		if got := strings.Join(list.Nodes[0].Addrs, " "); got != step[1] {
			t.Errorf("by %s: got %q, want %q", step[0], got, step[1])
		}
	}
	if list = parseConfiguration(`a {"nodes":[{"id":"a","addrs":["\u001b[2J"]}]}`); list != nil {
		t.Errorf("got the list %q, which controls a terminal", list)
	}
}

// A master name that contains a colon is never dialed as a fallback. The list keeps it.
func TestMasterNameWithAColon(t *testing.T) {
	name := access.SentinelName("prod:locks")
	if !IsLocal(name) {
		t.Errorf("%s counts as an address that every client can use", name)
	}

	member := Member{ID: "a", Addrs: []string{"a:6379", name}}
	list := &Configuration{Number: 1, Nodes: []Member{member}}
	if got := list.withAddrs(list.Nodes, nil)[0].Addrs; !slices.Equal(got, member.Addrs) {
		t.Errorf("got %q, want %q", got, member.Addrs)
	}
}

// A joint configuration is usable only with the settings for both of its lists, or for neither.
func TestSettingsOfAJointConfiguration(t *testing.T) {
	nodes := []Member{{ID: "a", Addrs: []string{"a:6379"}}}
	for count, wantValid := range []bool{true, false, true, true} {
		settings := slices.Repeat([]schema.Settings{{MaxTTL: time.Minute}}, count)
		joint := &Configuration{Number: 2, Nodes: nodes, Next: nodes, Settings: settings}

		parsed := parseConfiguration("a " + joint.encode(nil))
		if isValid := parsed != nil; isValid != wantValid {
			t.Errorf("with %d settings: got valid = %v, want %v", count, isValid, wantValid)
		}
	}
}

// A client adds its own addresses to the list only while they reach all nodes. Otherwise an address
// that temporarily points to the wrong node would stay in the list.
func TestNamesForTheList(t *testing.T) {
	for ids, want := range map[string]string{
		"a b": "a.example:6379 a:6379 b.example:6379 b:6379",
		"? a": "a:6379 b:6379", // the first one does not answer
		"a a": "a:6379 b:6379",
		"c a": "a:6379 b:6379", // a node that was removed
	} {
		list := &Configuration{Number: 1, Nodes: []Member{{"a", []string{"a:6379"}}, {"b", []string{"b:6379"}}}}
		var observed []observedState
		for i, id := range strings.Fields(ids) {
			o := nodeAt(string("ab"[i])+".example:6379", Info{Info: schema.Info{ID: id, Clock: 1}})
			o.given = true
			if id == "?" {
				o.info = Info{}
			}
			observed = append(observed, o)
		}
		list = parseConfiguration("a " + list.encode(observed))
		if got := strings.Join(slices.Concat(list.Nodes[0].Addrs, list.Nodes[1].Addrs), " "); got != want {
			t.Errorf("names that lead to %s: got %s, want %s", ids, got, want)
		}
	}
}

// A client lists the members many times for each reply. Copying them would make Init time out on 51 nodes.
func TestListingMembersDoesNotAllocate(t *testing.T) {
	conf := &Configuration{Nodes: make([]Member, 64)}
	if got := testing.AllocsPerRun(100, func() { conf.has("x") }); got > 0 {
		t.Errorf("got %v allocations", got)
	}
}
