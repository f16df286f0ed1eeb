package members

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file writes the output of TestViewScenarios.

// describeEffects omits requests for info that the event itself has answered.
func (m *viewMachine) describeEffects() (lines []string) {
	closedDead := 0
	for _, e := range m.outcome.effects {
		name, o := m.nameOf(e.index), m.view.observed[e.index]
		line := ""
		switch {
		case e.kind == openNode:
			line = fmt.Sprintf("open %s as node %d", name, e.index)
		case e.kind == closeNode && strings.HasPrefix(name, deadHost):
			closedDead++
		case e.kind == closeNode:
			line = fmt.Sprintf("close node %d", e.index)
		case e.kind == askInfo && !o.removed && !strings.HasPrefix(name, deadHost) && (o.hasStaleInfo || !o.info.Answered()):
			line = "ask " + name
		}
		if line != "" && !slices.Contains(lines, line) {
			lines = append(lines, line)
		}
	}

	if closedDead > 0 {
		lines = append(lines, fmt.Sprintf("close %d dead nodes", closedDead))
	}
	return lines
}

// describeNodes returns the lines that have changed since the last event.
func (m *viewMachine) describeNodes() (lines []string) {
	show := func(key, line string) {
		if line != m.shown[key] && line != "" {
			lines = append(lines, line)
		}
		m.shown[key] = line
	}

	for i, decided := range m.outcome.decisions {
		o, name := m.view.observed[i], m.nameOf(i)
		if o.removed || !o.info.Answered() {
			continue
		}
		status := o.votingStatus(decided, m.view.plain)
		show(name, name+m.describeStatus(o, status))

		update := ""
		if parts := m.describeUpdate(o.info, status.Update); parts != nil {
			update = name + " must store " + strings.Join(parts, "; ")
		} else if status.Rereads > 0 {
			update = fmt.Sprintf("%s must be read again (%d left)", name, status.Rereads)
		}
		show(name+" update", update)
	}
	return lines
}

// waitLeft is the part of an error that changes with time.
var waitLeft = regexp.MustCompile(`in \d+s\b`)

func (m *viewMachine) describeStatus(o observedState, status *node.VotingStatus) string {
	member := ""
	if o.memberID != "" {
		member = " (" + o.memberID + ")"
	}

	switch {
	case status.Excluded != nil:
		reason, _, _ := strings.Cut(status.Excluded.Text, " (")
		reason = waitLeft.ReplaceAllString(reason, "later")
		if status.Excluded.Permanent {
			return member + " is refused: " + reason
		}
		return member + " is excluded: " + reason
	case status.ConfNumber > m.outcome.layout.Number:
		return member + " serves only clients that have adopted its list"
	case status.NoWrites != nil:
		return member + " rejects writes"
	case o.info.RestartWait() > 0:
		return member + " votes after its restart wait"
	}
	return member + " votes"
}

func (m *viewMachine) describeUpdate(info Info, u schema.Update) (parts []string) {
	if u.Settings {
		parts = append(parts, "the settings")
	}

	id, rest, _ := strings.Cut(u.Nodes, " ")
	conf := parseConfiguration(u.Nodes)
	switch {
	case conf != nil && id != info.ID:
		parts = append(parts, "ID "+id, describeList(conf))
	case conf != nil:
		parts = append(parts, describeList(conf))
	case rest != "":
		parts = append(parts, "an ID, marked as one "+rest)
	case id != "":
		parts = append(parts, "its ID without the mark")
	}

	if u.Unsaved != "" {
		ids := slices.Sorted(maps.Keys(parseUnsaved(u.Unsaved)))
		parts = append(parts, "that "+strings.Join(ids, " and ")+" ran without its append-only file")
	}

	if u.Servers.NewName {
		return append(parts, "a name")
	}
	next := parseServersRecord("0/ " + u.Servers.Record)
	for _, id := range slices.Sorted(maps.Keys(next.Newest)) {
		if generation := next.Newest[id]; generation != info.servers.Newest[id] {
			parts = append(parts, m.describeGeneration(id, generation))
		}
	}
	if !info.servers.Contested.covers(next.Contested) {
		parts = append(parts, "that a member has two servers")
	}
	return parts
}

func describeList(conf *Configuration) string {
	describe := func(members []Member) (text string) {
		for _, member := range members {
			text += " " + member.ID + "=" + strings.ReplaceAll(strings.Join(member.Addrs, ","), ":6379", "")
		}
		return text
	}

	text := fmt.Sprint("list ", conf.Number, describe(conf.Nodes))
	if conf.Next != nil {
		text += " then" + describe(conf.Next)
	}
	return text
}

// describeGeneration returns "c2:N" for the second generation of member c, which names server N.
func (m *viewMachine) describeGeneration(id, generation string) string {
	_, name, _ := strings.Cut(generation, "/")
	return fmt.Sprintf("%s%d:%s", id, m.ordinalOf(id, generation), cmp.Or(m.labels[name], name))
}

// ordinalOf numbers a member's generations as they appear.
func (m *viewMachine) ordinalOf(id, generation string) int {
	if !slices.Contains(m.generations[id], generation) {
		m.generations[id] = append(m.generations[id], generation)
	}
	return slices.Index(m.generations[id], generation) + 1
}
