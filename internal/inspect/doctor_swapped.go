package inspect

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file explains addresses that lead to other servers than the list of nodes says.
//
// Clients recognize a server by its ID, so it keeps voting after it has moved to another node's address. But an
// empty server is recognized only by its address. If that other node has lost its data, it is displaced: clients
// keep looking for it where the moved server is, and ignore an empty server at the address that was vacated.

var errDisplaced = &nodeerr.Error{Code: nodeerr.WrongServer,
	Text: "addresses were swapped: the server that was here has moved to another node's address, and that node has no server"}

// swaps describes the nodes whose servers are not at their stored addresses.
type swaps struct {
	// nodes is the result of a check, except that each displaced node has a vacated address and errDisplaced.
	nodes []members.Health
	moved map[string][]string // the stored addresses of each moved server, by its present address

	ownMaxTTL time.Duration // the operator's setting
}

// findSwaps finds the moved servers and displaced nodes in the result of a check.
func (d *Deployment) findSwaps(m *members.Members, all []members.Health) swaps {
	s := swaps{nodes: slices.Clone(all), moved: make(map[string][]string), ownMaxTTL: d.cfg.Settings.MaxTTL}
	var vacated []string
	for _, h := range all {
		stored := storedAddrsOf(h, m, all)
		isListedHere := func(other members.Health) bool { return slices.Contains(storedAddrsOf(other, m, all), h.Addr) }
		hasMoved := h.Info.ID == m.ID(h.Node.Index) && !isListedHere(h) && slices.ContainsFunc(all, isListedHere)
		if !hasMoved {
			continue
		}

		s.moved[h.Addr] = stored
		if !slices.ContainsFunc(all, func(other members.Health) bool { return slices.Contains(stored, other.Addr) }) {
			vacated = append(vacated, d.preferGiven(stored))
		}
	}

	for i, h := range all {
		isMissing := !h.Info.Answered() || h.Node.VotingStatus().IsWrongServer()
		isTaken := slices.ContainsFunc(storedAddrsOf(h, m, all), func(addr string) bool { return s.moved[addr] != nil })
		if isMissing && isTaken && len(vacated) > 0 {
			s.nodes[i].Addr = vacated[0]
			s.nodes[i].Err = errDisplaced
			vacated = vacated[1:]
		}
	}
	return s
}

// preferGiven returns the address among addrs that the operator has given, or else the first.
func (d *Deployment) preferGiven(addrs []string) string {
	for _, o := range d.options {
		if addr := connection.Addr(o); slices.Contains(addrs, addr) {
			return addr
		}
	}
	return addrs[0]
}

func isDisplaced(h members.Health) bool { return errors.Is(h.Err, errDisplaced) }

// check returns the findings for the moved servers and the displaced nodes. endpoints is the result of
// [Deployment.readAddresses], and copies that of [Deployment.findCopies].
func (s swaps) check(m *members.Members, endpoints []endpoint, copies []twins) (found findings) {
	for _, h := range s.nodes {
		var own findings
		switch {
		case isDisplaced(h):
			own.add("addresses", Problem, errDisplaced.Text+". This address "+describeAddress(h.Addr, endpoints),
				"clients look for the missing node only at its stored addresses, so it does not rejoin by itself",
				s.remedy(h.Addr, m, endpoints, copies))
		case s.moved[h.Addr] != nil:
			do := advice.Nothing
			if slices.ContainsFunc(s.nodes, isDisplaced) {
				do = advice.SeeOthers
			}
			own.add("addresses", Note, "this server has the data of the node that is listed at "+strings.Join(s.moved[h.Addr], ", "),
				"it votes as that node, but if it loses its data, it may not rejoin by itself", do)
		}

		for _, f := range own {
			f.Node = h.Addr
			found = append(found, f)
		}
	}
	return found
}

// remedy returns the next step toward restoring the displaced node that has been given the address vacated.
func (s swaps) remedy(vacated string, m *members.Members, endpoints []endpoint, copies []twins) advice.Do {
	// No command changes the nodes beside a copy, so a superseded server must go first.
	if at := slices.IndexFunc(copies, s.explains); at >= 0 {
		former, _ := copies[at].byAge()
		return advice.ResetSwapped.With("the superseded server at " + former.addr)
	}
	if len(copies) > 0 {
		return advice.SeeOthers
	}

	var all, unmoved []string
	var intact quorum.Set
	for _, h := range s.nodes {
		all = append(all, h.Addr)
		if s.moved[h.Addr] == nil {
			unmoved = append(unmoved, h.Addr)
		}
		if h.Info.Conf != nil && h.Info.ID == m.ID(h.Node.Index) {
			intact = intact.With(h.Node.Index)
		}
	}
	slices.Sort(all)
	slices.Sort(unmoved)
	relist := advice.RelistSwapped.With(strings.Join(unmoved, ","), strings.Join(all, ","))

	// A server that doctor cannot read may complete a majority, so nothing is deleted until all have been read.
	isUnread := func(e endpoint) bool { return e.err != nil && slices.Contains(all, e.addr) }
	hasFailedSince := func(h members.Health) bool { return !isDisplaced(h) && isUnavailable(h.Err) }
	isOmitted := func(e endpoint) bool { return !e.isGiven() && slices.Contains(all, e.addr) }
	switch {
	case slices.ContainsFunc(endpoints, isOmitted) && !m.Rule.Won(intact): // A moved server is found only at a given address.
		return advice.GiveAllAddrs.With(strings.Join(all, ","))
	case m.Rule.Won(intact) && isDownAt(vacated, endpoints): // That server may still have the node's data.
		return advice.StartVacated.With(vacated, relist)
	case m.Rule.Won(intact):
		return relist
	case slices.ContainsFunc(endpoints, isUnread) || slices.ContainsFunc(s.nodes, hasFailedSince):
		return advice.StartOthers
	case s.ownMaxTTL < m.Settings().MaxTTL: // The reset may erase the last record of how long a lease can last (A5).
		return advice.RaiseMaxTTL.With(m.Settings().MaxTTL)
	}
	return advice.ResetSwapped.With(strings.Join(slices.Sorted(maps.Keys(s.moved)), " and "))
}

// explains reports whether a node is displaced, and the twins are a moved server and the one that it has superseded.
// The latter must be at a node's address, where shutting it down would leave that node without a server.
func (s swaps) explains(t twins) bool {
	former, successor := t.byAge()
	isNeeded := slices.ContainsFunc(s.nodes, func(h members.Health) bool { return h.Addr == former.addr })
	isSuperseded := former.Generation < successor.Generation && s.moved[successor.addr] != nil
	return isSuperseded && isNeeded && slices.ContainsFunc(s.nodes, isDisplaced)
}

// UnusedAddr is a given address that is not the address of any node.
type UnusedAddr struct {
	Addr  string `json:"addr"`
	State string `json:"state"` // human-readable
}

// unusedAddrs returns the given addresses that are not among those of nodes.
func unusedAddrs(nodes []Node, endpoints []endpoint) (unused []UnusedAddr) {
	for _, e := range endpoints {
		if e.isGiven() && !slices.ContainsFunc(nodes, func(n Node) bool { return n.Addr == e.addr }) {
			unused = append(unused, UnusedAddr{e.addr, describeAddress(e.addr, endpoints)})
		}
	}
	return unused
}

// describeAddress says what an address leads to. The result follows the address in a sentence.
func describeAddress(addr string, endpoints []endpoint) string {
	at := slices.IndexFunc(endpoints, func(e endpoint) bool { return e.addr == addr })
	switch {
	case at < 0:
		return "has not been checked"
	case endpoints[at].err != nil:
		return "is unavailable: " + endpoints[at].err.Error()
	case endpoints[at].Conf == nil:
		return "leads to an empty server"
	}
	return fmt.Sprintf("leads to a server whose list of nodes is %v", endpoints[at].Conf)
}
