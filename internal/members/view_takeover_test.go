package members

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/quorum"
)

// A server takes over only after a majority that has its data, or every other node, stores its generation.
func TestTakeoverIsAnnouncedFirst(t *testing.T) {
	// Node a has a new server, which is empty. Each other node is written as o if it stores a's old generation,
	// n if it stores the new one, - or + for the same on an empty server, and ? if it has not replied. Without
	// an intact majority, the empty servers are told the generations too.
	for others, want := range map[string]struct{ told, takeOver string }{
		"oo":   {"bc", ""},
		"no":   {"c", ""},
		"nn":   {"", "a"},
		"o?":   {"a", ""},
		"n?":   {"a", ""},
		"-n":   {"abc", ""},
		"+n":   {"bc", "a"},
		"nno?": {"d", ""},
		"nnn?": {"", "a"},
		"nnno": {"e", "a"},
		"+nn?": {"ab", ""},
	} {
		observed, m := afterTheLossOfA(others)
		decisions, _ := decide(observed, m, m.stored)

		var got struct{ told, takeOver string }
		for i, decided := range decisions {
			if update := decided.update.Servers; update.TakesOver {
				got.takeOver += observed[i].addr
			} else if update.Record != "" {
				got.told += observed[i].addr
			}
		}
		if got != want {
			t.Errorf("%s: got %+v, want %+v", others, got, want)
		}
	}
}

// afterTheLossOfA returns a client's view of a deployment, as TestTakeoverIsAnnouncedFirst describes it. Each
// server is named after its node.
func afterTheLossOfA(others string) (observed []observedState, m *Layout) {
	s := schema.Settings{MaxTTL: time.Second, Nodes: len(others) + 1}
	m = &Layout{Conf: &Configuration{Number: 1}, Rule: quorum.Majority(s.Nodes), stored: s}
	states := "-" + others

	old, known := make(Generations), make(Generations)
	for i, id := range strings.Split("abcde"[:s.Nodes], "") {
		m.Conf.Nodes = append(m.Conf.Nodes, Member{ID: id, Addrs: []string{id}})
		old[id] = fmt.Sprintf("%016d/%s", 1, id)
		if isEmpty := states[i] == '-' || states[i] == '+'; isEmpty {
			old[id] += "-former"
		}
		known[id] = old[id]
	}
	if strings.ContainsAny(others, "n+") {
		known["a"] = fmt.Sprintf("%016d/a", 2)
	}

	for i, state := range states {
		id := m.Conf.Nodes[i].ID
		stored := map[rune]Generations{'o': old, 'n': known, '+': {"a": known["a"]}}[state]
		info := schema.Info{Clock: 1, Run: id, Servers: "1/" + id + " " + serversRecord{Newest: stored}.encode()}
		switch state {
		case '?':
			info = schema.Info{}
		case 'o', 'n':
			info.Meta, info.Settings = "set", s
			info.ID, info.Nodes = id, id+" "+m.Conf.encode(nil)
		}

		o := nodeAt(id, parse(info)).standingFor(id)
		o.succession = succession{newest: known[id], sighting: seen}
		observed = append(observed, o)
	}
	return observed, m
}

// Whatever a node stores, the generation that follows is newer, and names only this server.
func TestSuccessorIsNewer(t *testing.T) {
	parts := []string{"", "1", "/", "x", " ", "{}", `{"named_at":7}`, `{"named_at":-7}`, `{"newest":{"a":"x"}}`, "\n", "null"}
	random := rand.New(rand.NewPCG(1, 2))
	for range 2000 {
		value := ""
		for range random.IntN(7) {
			value += parts[random.IntN(len(parts))]
		}

		record := parseServersRecord(value)
		earlier := fmt.Sprintf("%016d/earlier", random.Int64N(20))
		next := record.successorOf(earlier)
		if record.name != "" && (next <= earlier || !record.isNamedBy(next) || record.successorOf(next) != next) {
			t.Fatalf("%q: got %q after %q", value, next, earlier)
		}
	}
}

// A server keeps its name if it has a generation. Otherwise it needs a name that no generation contains.
func TestNeedsName(t *testing.T) {
	for name, c := range map[string]struct {
		id, meta string
		newest   Generations
		want     bool
	}{
		"a node":                                  {"a", "set", Generations{"a": "1/own"}, false},
		"a node that is to be another":            {"a", "set", Generations{"a": "1/own", "b": "2/own"}, false},
		"a node without a generation":             {"a", "set", Generations{"b": "1/other"}, false},
		"an empty server":                         {"", "", Generations{"b": "1/other"}, false},
		"a node without its settings":             {"a", "", Generations{"a": "1/own"}, true},
		"a node without its ID":                   {"", "set", Generations{"a": "1/own"}, true},
		"a former node that has been added again": {"d", "set", Generations{"a": "1/own"}, true},
	} {
		info := parse(schema.Info{ID: c.id, Meta: c.meta, Servers: "1/own " + serversRecord{Newest: c.newest}.encode()})
		if got := info.needsName(); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

// A server may be a witness of another's takeover, which a new name must not undo.
func TestRenamedServerKeepsAnnouncements(t *testing.T) {
	newest := Generations{"a": "1/own", "b": "2/other"}
	update := parse(schema.Info{Servers: "1/own " + serversRecord{Newest: newest}.encode()}).renaming()
	if got := parseServersRecord("2/new " + update.Record).Newest; !got.covers(newest) {
		t.Errorf("got %v, want %v", got, newest)
	}
}

// A client remembers a takeover that all nodes have forgotten, as they do if they restart from old files.
func TestClientRemembersGenerations(t *testing.T) {
	v := view{generations: new(Generations)}
	observed, m := afterTheLossOfA("nn")
	m.ids = []string{"a", "b", "c"}
	v.observed = observed
	v.followGenerations(clock.Now(), m)

	v.observed, _ = afterTheLossOfA("oo")
	former := &v.observed[0].info
	*former = parse(schema.Info{ID: "a", Meta: "set", Servers: "1/a-former " + v.observed[1].info.servers.encode()})
	v.followGenerations(clock.Now(), m)

	if former.generation() == "" || !v.observed[0].isSuperseded() {
		t.Errorf("the server with the generation %q is not superseded by %q", former.generation(), *v.generations)
	}
}

// Steps on one connection are never delayed. Those that keep following new connections are, until the next interval.
func TestStepsAfterDialsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var steady, switching stepLimiter
		for range 2 {
			time.Sleep(node.InfoInterval)
			for dials := range int64(2 * promptDials) {
				if !steady.allows(clock.Now(), 1) {
					t.Fatalf("step %d on one connection is delayed", dials+1)
				}
				if got, want := switching.allows(clock.Now(), dials+1), dials < promptDials; got != want {
					t.Fatalf("after %d dials: got %v, want %v", dials+1, got, want)
				}
			}
		}
	})
}
