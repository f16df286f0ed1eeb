package members

import (
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file defines generations, and how the nodes store them.

// Generations maps each member's ID to a generation. Only the server with the newest one votes for the member.
// A published map is immutable.
//
// A generation is "NUMBER/NAME", where NAME identifies the only server that may have it. NUMBER has 16 digits,
// so generations compare as text.
type Generations map[string]string

// add records a generation, unless all has a newer one for that member.
func (all Generations) add(id, generation string) {
	if generation > all[id] {
		all[id] = generation
	}
}

// covers reports whether all has each of the other generations, or a newer one.
func (all Generations) covers(other Generations) bool {
	for id, generation := range other {
		if all[id] < generation {
			return false
		}
	}
	return true
}

// Superseded returns the voters whose generation in earlier is no longer the newest one.
func (m *Members) Superseded(earlier, latest Generations) (nodes quorum.Set) {
	for index, id := range m.ids {
		if earlier[id] != "" && earlier[id] != latest[id] {
			nodes = nodes.With(index)
		}
	}
	return nodes
}

// CountsReply reports whether a node's reply comes from its member's newest server, wherever the node's address
// has led in the meantime. The refusal of a server that is no member counts too, because the key is gone.
func (m *Members) CountsReply(index int, reply *protocol.Reply, newest Generations) bool {
	id, voter := m.ID(index), reply.Voter
	switch {
	case id == "" || voter == nil || reply.Vote == protocol.Unknown:
		return true
	case voter.ID != id:
		return !m.Conf.has(voter.ID) && reply.Vote == protocol.Refused
	}
	return voter.Generation == "" || voter.Generation >= newest[id]
}

// hasGenerations reports whether the rule applies. With one node, no other could record a takeover.
func (m *Layout) hasGenerations() bool { return m.Conf != nil && m.Rule.Nodes() > 1 }

// serversRecord is the value of quorumlock:servers, which is "REVISION/NAME JSON".
//
// NAME is the server's random name. It lasts as long as the server's data, and its replicas share it. REVISION
// counts the writes. A vote brings the whole value to a client that has another version; see [schema.Info.Guard].
type serversRecord struct {
	revision int
	name     string // empty if the key is missing or damaged

	// NamedAt is when the server got its name, and TookOverAt when it last took over, in µs on its clock.
	NamedAt    int64 `json:"named_at"`
	TookOverAt int64 `json:"took_over_at,omitempty"`
	// Newest contains the other members' generations, and the server's own once it has one.
	Newest Generations `json:"newest,omitempty"`
	// Contested contains the generations whose predecessor was found to be still running. It is used only
	// in messages.
	Contested Generations `json:"contested,omitempty"`
}

func parseServersRecord(value string) (r serversRecord) {
	version, text, _ := strings.Cut(value, " ")
	if err := json.Unmarshal([]byte(text), &r); err != nil {
		return serversRecord{}
	}

	digits, name, _ := strings.Cut(version, "/")
	r.revision, _ = strconv.Atoi(digits)
	r.name = name
	return r
}

// follows reports whether r is a later value than earlier, on the same server.
func (r serversRecord) follows(earlier serversRecord) bool {
	return r.name == earlier.name && r.revision > earlier.revision
}

// encode returns the record's JSON part.
func (r serversRecord) encode() string {
	text, _ := json.Marshal(r) // cannot fail: there are only numbers and strings
	return string(text)
}

// isNamedBy reports whether a generation was made for this server.
func (r serversRecord) isNamedBy(generation string) bool {
	return r.name != "" && strings.HasSuffix(generation, "/"+r.name)
}

// successorOf returns the generation with which this server follows the given one, which may be empty or
// already its own. All clients arrive at the same result, so they never compete.
//
// The number is at least the time at which the server was named. Safety does not depend on that, but if all
// nodes lose their data, it spares the new servers from being superseded by one that a client still remembers.
func (r serversRecord) successorOf(generation string) string {
	if r.isNamedBy(generation) {
		return generation
	}
	return fmt.Sprintf("%016d/%s", max(numberOf(generation)+1, r.NamedAt), r.name)
}

func numberOf(generation string) int64 {
	digits, _, _ := strings.Cut(generation, "/")
	number, _ := strconv.ParseInt(digits, 10, 64) // The empty generation has the number 0.
	return number
}

// generation returns the server's own generation. It returns "" if the server is empty, has been given its ID as a
// new node, or has data that predates generations.
func (i Info) generation() string {
	own := i.servers.Newest[i.ID]
	if i.Meta == "" || !i.servers.isNamedBy(own) {
		return ""
	}
	return own
}

// lastWaitWasTakeover reports whether the server's last restart wait began when it got its generation.
func (i Info) lastWaitWasTakeover() bool {
	// TookOverAt comes from the info before the takeover, which is less than half a wait old.
	latestStart := time.UnixMicro(i.servers.TookOverAt).Add(schema.RestartWait(i.Settings.MaxTTL) / 2)
	return i.WaitBegan().Before(latestStart)
}

// isWaitingAfterTakeover reports whether the server is in the restart wait that began when it got its generation.
func (i Info) isWaitingAfterTakeover() bool { return i.RestartWait() > 0 && i.lastWaitWasTakeover() }

// lostDataAfter reports whether the server has restarted or been promoted since a generation was made, as far as
// the servers' clocks can tell. The result is used only in messages.
func (i Info) lostDataAfter(generation string) bool {
	return i.WaitBegan().UnixMicro() >= numberOf(generation) && !i.lastWaitWasTakeover()
}
