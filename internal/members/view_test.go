package members

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil/scenario"
)

// The scenarios in testdata/view have these events:
//
//	given x y z             a client starts with these hosts
//	list 1 a=x b=y c=z      from now on, servers report this configuration
//	x is a 1 knows a=2      the server at x has ID a and generation 1, and stores that a has generation 2
//	x is empty              the server at x has no data
//	step                    a step without news
//
// The output is the effects, and a line for each node whose status has changed.
func TestViewScenarios(t *testing.T) {
	scenario.Run(t, "view", func(*testing.T) scenario.Machine { return new(viewMachine).handle })
}

type viewMachine struct {
	view
	layout *Layout
	list   *Configuration
	shown  map[int]string // each node's last status
}

func (v *viewMachine) handle(e *scenario.Event) []string {
	now := clock.At(time.Hour+e.At, time.Hour+e.At)
	switch words := e.Words; words[0] {
	case "given":
		var given []*redis.Options
		for _, host := range words[1:] {
			given = append(given, &redis.Options{Addr: host + ":6379"})
		}
		v.layout = v.start(given, schema.Settings{MaxTTL: 30 * time.Second, Nodes: len(given)}, false).layout
		v.shown = make(map[int]string)
		return nil

	case "list":
		v.list = &Configuration{Number: numberOf(words[1])}
		for _, word := range words[2:] {
			id, host, _ := strings.Cut(word, "=")
			v.list.Nodes = append(v.list.Nodes, Member{id, []string{host + ":6379"}})
		}
		return nil

	case "step":

	default:
		i := slices.IndexFunc(v.observed, func(o observedState) bool { return !o.removed && o.addr == words[0]+":6379" })
		v.recordInfo(now, v.layout.Conf, report{index: i, info: v.infoOf(words[0], words[2:]), sent: now})
	}

	result := v.step(now, v.layout)
	v.layout = result.layout
	return v.describe(result)
}

func (v *viewMachine) infoOf(host string, words []string) Info {
	info := schema.Info{Clock: 1, Run: host}
	if words[0] == "empty" {
		return parse(info)
	}

	generation := func(id, number string) string { return fmt.Sprintf("%016s/%s%s", number, id, number) }
	record := serversRecord{Newest: Generations{words[0]: generation(words[0], words[1])}}
	for _, word := range words[2:] {
		if id, number, isGeneration := strings.Cut(word, "="); isGeneration {
			record.Newest.add(id, generation(id, number))
		}
	}

	list, _ := json.Marshal(v.list)
	info.Meta, info.Settings = "set", v.settings
	info.ID, info.Nodes = words[0], words[0]+" "+string(list)
	info.Servers = "1/" + words[0] + words[1] + " " + record.encode()
	return parse(info)
}

func (v *viewMachine) describe(result outcome) (lines []string) {
	host := func(i int) string { return strings.TrimSuffix(v.observed[i].addr, ":6379") }
	for _, e := range result.effects {
		if verb := [...]string{openNode: "open", closeNode: "close", askInfo: "ask", useOwnAddr: ""}[e.kind]; verb != "" {
			lines = append(lines, verb+" "+host(e.index))
		}
	}

	for i, o := range v.observed {
		status := "votes"
		if why := o.votingStatus(result.decisions[i], v.plain).Excluded; why != nil {
			status = "excluded: " + why.Text
		} else if !o.info.Answered() {
			status = "has not answered"
		}
		if o.memberID != "" {
			status = "member " + o.memberID + ", " + status
		}
		if status != v.shown[i] && (o.memberID != "" || o.removed) {
			v.shown[i] = status
			lines = append(lines, host(i)+": "+status)
		}
	}
	return lines
}
