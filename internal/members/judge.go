package members

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file decides whether the votes of each node count, and what it has to store (R6, R10). It
// does no I/O.

// view is what a client knows of one of its nodes.
type view struct {
	addr     string
	info     Info          // the zero Info if the node has not answered
	memberID string        // the member that it is for; empty: it is none, or there is no list
	given    bool          // the client was started with its address
	single   bool          // the address has led to one server before
	several  *node.Error   // it was found to lead to several; nil if it was not
	doubts   int           // checks that must still find one server there, to clear several
	removed  bool          // it is closed
	at       clock.Instant // when the node was asked
	failedAt clock.Instant // when it was last unavailable
	steadyAt clock.Instant // when it may grant again after a step of its clock
	blankAt  clock.Instant // since when the node has had no settings; zero if it has some
	old      bool          // the answer does not confirm the list: see [Group.refresh]
}

// twin reports whether two addresses lead to one server, or to servers with the same data.
func (v view) twin(other view) bool {
	if v.info.Clock == 0 || other.info.Clock == 0 || other.removed || other.info.unfit() != nil {
		return false
	}
	return v.info.Run != "-" && v.info.Run == other.info.Run || v.info.ID != "" && v.info.ID == other.info.ID
}

// isOtherMember reports whether the server at a member's address is, or was, another member. While
// it has its data, it must not get this member's id.
func (v view) isOtherMember() bool {
	return v.memberID != "" && v.info.ID != v.memberID && v.info.List.has(v.info.ID)
}

// verdict is what a client makes of one of its nodes.
type verdict struct {
	excluded *node.Error // why its votes do not count, or nil
	update   node.Update // what the node must store
}

// standing returns the one answer to whether a node may vote. In mode Plain, nodes remember
// nothing.
func (v view) standing(judged verdict, plain bool) *node.Standing {
	if plain {
		if judged.excluded == nil || judged.excluded.Code != node.WrongServer {
			return &node.Standing{}
		}
		return &node.Standing{Excluded: judged.excluded}
	}
	return &node.Standing{
		Meta:      v.info.Meta,
		List:      v.info.List.number(),
		MaxTTL:    v.info.Settings.MaxTTL,
		Excluded:  cmp.Or(v.several, v.info.unfit(), judged.excluded),
		NoWrites:  v.info.noWrites(),
		Steady:    v.steadyAt,
		WaitBegan: v.info.WaitBegan(),
		Ready:     v.info.Ready,
		Forgetful: v.info.RestartWait() > 0,
		Update:    judged.update,
	}
}

// judge decides for each node whether its votes count, and what it has to store.
//
//  1. A server is refused if it is not in the list, is the same as another node, belongs to another
//     deployment, or has other settings.
//  2. The others agree on a list. Nodes are blank if they have no settings, because they are new or
//     have lost their data. They are disputed if their list has the same number and other nodes:
//     then no vote counts.
//  3. A node gets the list and settings that it lacks, if the client is sure that there is no newer
//     one.
//  4. Without a list, no vote counts if a node was set up for another number of nodes. Nodes that
//     are forming vote when all nodes have the same settings.
//
// m are the present members, and s the client's settings. settled is false if the answer of another
// node may change a verdict.
func judge(views []view, m *Members, s node.Settings) (verdicts []verdict, settled bool) {
	verdicts = make([]verdict, len(views))
	var answered, blank, disputed quorum.Set // blank nodes are new, or have lost their data
	var split *node.Error                    // other clients count these nodes in another way
	for i, v := range views {
		others := views[:i]
		// Of two addresses that lead to a blank server, neither counts: nobody knows which is right.
		if v.info.Meta == "" {
			others = slices.Concat(others, views[i+1:])
		}
		twin := slices.IndexFunc(others, func(other view) bool {
			return (m.List == nil || other.memberID != "") && !other.isOtherMember() && v.twin(other)
		})
		switch {
		case v.removed:
			verdicts[i].excluded = node.ErrMoved
		case v.info.Clock == 0 || v.info.unfit() != nil:
		case m.List != nil && v.memberID == "":
			verdicts[i].excluded = unlistedError(m.List)
		case v.isOtherMember():
			verdicts[i].excluded = node.ErrWrongServer
		case twin >= 0:
			verdicts[i].excluded = sameServerError(others[twin].addr)
			// Otherwise, a name may be wrong for a while.
			verdicts[i].excluded.Permanent = m.List == nil || v.info.Meta != ""
		case m.List.OtherDeployment(v.info) != nil:
			verdicts[i].excluded = m.List.OtherDeployment(v.info)
		case m.List == nil && v.info.isPartOf(s):
			answered, blank = answered.With(i), blank.With(i)
		case v.info.List.number() >= m.List.number() && v.info.Refuses(s) != nil:
			verdicts[i].excluded = v.info.Refuses(s)
			if v.info.List == nil && v.info.Settings.Nodes != s.Nodes {
				split = verdicts[i].excluded
			}
		case v.info.List.number() > m.List.number():
			// It must not be replaced: this client is closing, or only now learns of it.
		case v.info.List.number() == m.List.number() && v.info.List != nil && !v.info.List.Same(m.List):
			answered, disputed = answered.With(i), disputed.With(i)
		case v.info.Meta == "" || m.List != nil && v.info.ID != v.memberID:
			// It has no settings, or the server has taken the place of a node.
			answered, blank = answered.With(i), blank.With(i)
		default:
			answered = answered.With(i)
		}
	}
	all, recent := answered == m.Rule.Members(), quorum.Set(0)
	answered.Each(func(i int) {
		if !views[i].old {
			recent = recent.With(i)
		}
	})
	list := m.List
	if list == nil && all && blank == 0 { // these nodes are new, or were set up by revision b3b8feb
		list = first(views, false)
	}
	// The client is sure that there is no newer list if all nodes have answered lately, or a majority
	// of them that still have their data.
	sure := recent == m.Rule.Members() || list != nil && disputed == 0 && m.Rule.Won(recent&^blank)
	text := ""
	if list != nil {
		text = list.encode(views)
	}
	answered.Each(func(i int) {
		v, verdict := views[i], &verdicts[i]
		own, lost := v.info.List.number(), blank.Has(i)
		switch {
		case split != nil:
			verdict.excluded = split
		case disputed != 0:
			verdict.excluded = disputedError(list)
		case lost && !sure:
			verdict.excluded = newNodeError(m, false)
		case lost && list == nil:
			verdict.excluded = newNodeError(m, true)
			verdict.update = node.Update{Settings: true, From: v.info.Nodes, Nodes: forming(cmp.Or(v.info.ID, rand.Text()), s.Nodes)}
		case list == nil && v.info.isForming():
			verdict.excluded = newNodeError(m, false)
			if wait := v.info.RestartWait(); wait > 0 {
				verdict.excluded = node.WaitError(wait, false)
			}
			if all && blank == 0 {
				verdict.update = node.Update{From: v.info.Nodes, Nodes: v.info.ID}
			}
		case list != nil:
			id := v.memberID
			if id == "" { // of the first list
				id = v.info.ID
			}
			if value := id + " " + text; value != v.info.Nodes {
				replaces := lost || own != list.Number && len(list.Settings) > 0
				verdict.update = node.Update{Settings: replaces, From: v.info.Nodes, Nodes: value}
			}
			if lost || id != v.info.ID {
				verdict.excluded = newNodeError(m, true)
			}
		}
	})
	return verdicts, all || blank == 0 && m.Rule.Won(answered) || sure
}

// first returns the first list of nodes that have none, or nil if one has no id yet. Unless all of
// them are certainly new, it also returns nil if one is in its restart wait: that may have lost its
// data, and belong to a deployment that this client does not know yet. Until the wait is over,
// other clients can give it their list. And each address must be known to lead to one server.
func first(views []view, new bool) *List {
	list := &List{Number: 1}
	for _, v := range views {
		if v.info.ID == "" || !v.single || v.several != nil || !new && v.info.RestartWait() > 0 {
			return nil
		}
		list.Nodes = append(list.Nodes, Member{ID: v.info.ID, Addrs: []string{v.addr}})
	}
	slices.SortFunc(list.Nodes, func(a, b Member) int { return strings.Compare(a.ID, b.ID) })
	return list
}

// newNodeError returns the error of a node without settings. sure is whether it gets them.
func newNodeError(m *Members, sure bool) *node.Error {
	text := "no locks until all nodes have answered"
	if sure {
		text = fmt.Sprintf("locks %v after the first request", node.RestartWait(m.stored.MaxTTL).Round(time.Second))
	}
	if m.List != nil {
		return &node.Error{Code: node.Waits, Text: "has lost its data: grants " + text}
	}
	return &node.Error{Code: node.Waits, Text: "new: grants " + text + " (if all nodes are new, see redlock init)"}
}

// unlistedError returns the error of a server that is not in the list. It is not permanent. Such a
// server is no voter, so a call meets the error only while the voters change: as when a member has
// lost its data, and is not known under this address until it has its id again.
func unlistedError(l *List) *node.Error {
	return &node.Error{Code: node.OtherList, Text: fmt.Sprintf("not one of this deployment's nodes, which are %v: stop it, or add it by redlock nodes set", l)}
}

// disputedError returns the error of nodes that have two lists with one number.
func disputedError(l *List) *node.Error {
	return &node.Error{Code: node.OtherList, Permanent: true, Text: fmt.Sprintf("the nodes have two lists, of which one is %v: see docs/errors.md", l)}
}

func sameServerError(addr string) *node.Error {
	return &node.Error{Code: node.WrongServer, Text: fmt.Sprintf("the same server as %s, or a copy of it: one server has one vote", addr)}
}
