package protocol

import (
	"fmt"
	"testing"
	"time"
)

// TestTurnsScenarios runs testdata/turns. Rounds take no time. The events are:
//
//	new       start with the zero Turns
//	ask       Claim; patience= defaults to a minute
//	refused   Refused; standing= is next, behind or far-behind, free=true means that the key was left to
//	          another process, and queue= is the TTL of the Fenced processes' queue
//	won       Won
//	stop      Stop
//	idle D    After
func TestTurnsScenarios(t *testing.T) {
	runScenarios(t, "turns", func() machine { return new(turnsMachine) })
}

type turnsMachine struct{ t Turns }

var standings = map[string]Standing{"next": Next, "behind": Behind, "far-behind": FarBehind}

func (m *turnsMachine) handle(e *event) []string {
	hasClaim := false
	switch e.name {
	case "new":
		m.t = Turns{}
	case "ask":
		if claim := m.t.Claim(e.now(), e.duration("patience", time.Minute)); claim != nil {
			return []string{fmt.Sprintf("claim %+v", *claim)}
		}
		return []string{"bare SET"}
	case "refused":
		reply := Reply{Vote: Refused, Standing: option(e, "standing", NoStanding, oneOf(standings)), QueueLeft: e.duration("queue", 0)}
		if e.boolean("free", false) {
			reply.Value = ReservedPrefix
		}
		round := LostRound{Replies: []Reply{reply}, Waits: e.number("waits", 1)}
		return []string{fmt.Sprint("retry within ", m.t.RecordRefusal(e.now(), round, 0.5))}
	case "won":
		hasClaim = m.t.RecordWin(e.now(), e.now())
	case "stop":
		hasClaim = m.t.Stop()
	case "idle":
		m.t = m.t.After(parse(e, e.args[0], time.ParseDuration))
	default:
		e.fatalf("unknown event %q", e.name)
	}

	if hasClaim {
		return []string{"withdraw the claim"}
	}
	return nil
}
