package inspect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/protocol"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file contains the steps of a change that precede the joint configuration. Publishing that
// configuration cannot be undone, so these steps verify everything that the later steps need.

// plan validates the change from the remaining nodes of m, and asks for approval unless the same
// plan is approved already. It changes nothing.
func (o *operator) plan(ctx context.Context, m *members.Members) error {
	present := m.Conf.Remaining()
	next, _, err := o.eachServer(present, func(addr string) (members.Member, time.Duration, error) {
		member, err := o.validateServer(ctx, addr)
		return member, 0, err
	})
	if err != nil {
		return err
	}
	if err := o.checkReplicas(ctx, m); err != nil {
		return err
	}
	if err := o.checkAllReplicas(ctx, m, next); err != nil {
		return err
	}

	plan := newPlan(o.names.list(present).Nodes, o.names.list(next).Nodes, m.Settings(), o.settingsAfter(m))
	if o.Approve == nil || plan.String() == o.approved {
		return nil
	}
	o.approved = plan.String()
	return o.Approve(plan)
}

// eachServer calls visit for each of the next nodes. It returns them as members, along with the
// longest wait. An unresponsive server is accepted if it is already a node.
func (o *operator) eachServer(
	present []members.Member, visit func(addr string) (members.Member, time.Duration, error),
) (next []members.Member, longest time.Duration, _ error) {
	if len(o.to) == 0 {
		return present, 0, nil
	}
	if err := o.checkReachableByAll(present); err != nil {
		return nil, 0, err
	}

	var failed []error
	for i, addr := range o.to {
		m, wait, err := visit(addr)
		at := slices.IndexFunc(present, func(old members.Member) bool { return old.HasAddr(addr) })
		if at >= 0 && isUnavailable(err) {
			m, err = present[at], nil
		}

		sameID := m.ID != "" && has(next, m.ID)
		switch {
		case err != nil:
			failed = append(failed, fmt.Errorf("%s: %w", addr, err))
		case sameID || slices.Contains(o.to[:i], addr):
			failed = append(failed, fmt.Errorf("%s: refers to the same server as another address in the list", addr))
		}
		next = append(next, m)
		longest = max(longest, wait)
	}

	if all := len(present) + len(without(next, present)); all > quorum.MaxNodes {
		return nil, 0, fmt.Errorf("cannot change the number of nodes from %d to %d in one step: the old and new lists together may contain at most %d servers",
			len(present), len(next), quorum.MaxNodes)
	}
	slices.SortFunc(next, func(a, b members.Member) int { return strings.Compare(a.ID, b.ID) })
	return next, longest, errors.Join(failed...)
}

// isUnavailable reports whether err means that a server currently cannot serve any request.
func isUnavailable(err error) bool {
	why, _ := errors.AsType[*nodeerr.Error](err)
	return why != nil && why.Unavailable
}

// checkReachableByAll returns an error if the deployment spans several machines and the operator
// passed an address that other clients may be unable to use. The indirect name of a current node is
// accepted, because that node keeps its stored addresses and clients reach it as before.
func (o *operator) checkReachableByAll(present []members.Member) error {
	known := (&members.Configuration{Nodes: present}).Addrs()
	isRemote := func(addr string) bool { return !members.IsLocal(addr) }
	if !slices.ContainsFunc(slices.Concat(known, o.to), isRemote) {
		return nil
	}

	for _, addr := range o.to {
		isPresent := slices.ContainsFunc(present, func(m members.Member) bool { return o.names[m.ID] == addr })
		keepsAddrs := access.Indirect(addr) && isPresent
		if members.IsLocal(addr) && !keepsAddrs {
			return fmt.Errorf("%s refers to a different server on each machine: use an address that all clients can reach", addr)
		}
	}
	return nil
}

// prepare waits until all servers are ready to serve as nodes, and returns them as members.
func (o *operator) prepare(ctx context.Context, m *members.Members) ([]members.Member, error) {
	if err := o.plan(ctx, m); err != nil {
		return nil, err
	}
	held, err := o.awaitHeldKeys(ctx, m)
	if err != nil {
		return nil, err
	}

	p := &preparation{present: m, held: held, emptied: make(map[string]bool)}
	next, longest, err := o.prepareServers(ctx, p)
	if err != nil {
		return nil, err
	}

	// The servers have passed the first check, so most later errors may be temporary.
	for {
		if errors.Is(err, errNewerList) {
			return nil, err
		}
		if err == nil && longest == 0 {
			return next, nil
		}
		if err := o.wait(ctx, waitReason{text: p.waitText(next, err), left: longest}); err != nil {
			return nil, err
		}
		next, longest, err = o.prepareServers(ctx, p)
	}
}

// awaitHeldKeys returns the keys of this library's locks, once a majority of the nodes has listed them.
func (o *operator) awaitHeldKeys(ctx context.Context, m *members.Members) ([]string, error) {
	for {
		s := scanVoters(ctx, m)
		err := s.incomplete(m.Rule)
		if err == nil {
			return s.keys(func(protocol.Value, placement) bool { return true }), nil
		}

		// A busy node may be able to list its keys later, but one that rejects the request will not.
		why, _ := errors.AsType[*nodeerr.Error](err)
		mayRecover := why != nil && why.Unavailable && !why.Permanent
		if !mayRecover {
			return nil, err
		}
		if err := o.wait(ctx, waitReason{text: "the change cannot start yet", detail: ": " + err.Error()}); err != nil {
			return nil, err
		}
	}
}

// preparation holds the state of one call to [operator.prepare].
type preparation struct {
	present *members.Members
	held    []string        // the keys that were locked at the start
	emptied map[string]bool // the servers that have passed prepareKeys, by ID
}

// waitText explains why the result of [operator.prepareServers] does not let the change start yet.
func (p *preparation) waitText(next []members.Member, err error) string {
	switch {
	case err != nil:
		return strings.ReplaceAll(err.Error(), "\n", "; ")
	case len(without(next, p.present.Conf.Nodes)) == 0:
		return "waiting for a recently restarted node to finish the new, longer restart wait; clients keep using the old settings"
	}
	return "waiting for the new nodes to finish their restart wait; clients keep using the old nodes"
}

// prepareServers makes one pass over the next nodes. It returns them, and the time until all are ready.
func (o *operator) prepareServers(ctx context.Context, p *preparation) ([]members.Member, time.Duration, error) {
	next, longest, err := o.eachServer(p.present.Conf.Nodes, func(addr string) (members.Member, time.Duration, error) {
		return o.prepareServer(ctx, p, addr)
	})
	if err != nil {
		return nil, longest, err
	}

	if err := o.checkMajority(ctx, next); err != nil {
		return nil, longest, err
	}
	return next, max(longest, o.longerRestartWait(ctx, p.present)), nil
}

// prepareServer validates and sets up one server. It returns its member, and the rest of its restart wait.
func (o *operator) prepareServer(ctx context.Context, p *preparation, addr string) (members.Member, time.Duration, error) {
	member, err := o.validateServer(ctx, addr)
	if err != nil {
		return member, 0, err
	}
	if !p.emptied[member.ID] {
		if err := o.prepareKeys(ctx, p.present, addr, p.held); err != nil {
			return member, 0, err
		}
	}

	member, wait, err := o.group.Prepare(ctx, addr)
	p.emptied[member.ID] = err == nil
	return member, wait, err
}

// longerRestartWait returns how long a node would refuse locks if MaxTTL were raised now. A node that
// lost data recently cannot rule out having lost locks with the longer MaxTTL, so its restart wait
// grows (R6).
func (o *operator) longerRestartWait(ctx context.Context, m *members.Members) (longest time.Duration) {
	next := o.settingsAfter(m).MaxTTL
	if next <= m.Settings().MaxTTL {
		return 0
	}

	_, all := o.group.Check(ctx)
	for _, h := range all {
		if h.Info.Answered() {
			since := max(0, time.UnixMicro(h.Info.Clock).Sub(h.Info.Forgot))
			longest = max(longest, schema.RestartWait(next)-since)
		}
	}
	return longest
}

// errNewerList means that a server has a newer list than the current nodes had when the change began. Another
// operator may have changed the list, or an interrupted change may have reached only this server.
var errNewerList = errors.New("has a newer node list, from another operator or an interrupted change")

// newerListError adds advice to errNewerList. The list may be the one in use, so the advice deletes nothing.
// Connecting to the server spreads its list, after which locking may need both the old and the new nodes.
func newerListError(conf *members.Configuration) error {
	return fmt.Errorf("%w: if all current nodes and all of that list's (%v) are up, run the command again with only this server in --addr; "+
		"otherwise start them first, or leave this server out", errNewerList, conf)
}

// prepareKeys verifies that the keys in held can be locked on a server and copied to it. If the server
// is not a node yet, prepareKeys also deletes this library's locks from it. It may have been a node
// before, and its tickets may have been used since.
func (o *operator) prepareKeys(ctx context.Context, m *members.Members, addr string, held []string) error {
	client := o.group.Connect(ctx, addr)
	defer client.Close()

	info, err := members.ReadInfo(ctx, client, m.Stored(), schema.Update{})
	if err != nil {
		return nodeerr.Explain(err, o.cfg.Timeout)
	}
	if info.Conf != nil && info.Conf.Number > m.Number {
		return newerListError(info.Conf)
	}

	for part := range slices.Chunk(held, scanPage) {
		if err := checkWritable(ctx, client, info, part); err != nil {
			return err
		}
	}

	if has(m.Conf.Nodes, info.ID) {
		return nil
	}
	return o.deleteOldLocks(ctx, client, info)
}

// deleteOldLocks deletes this library's locks from a server that is not a node.
func (o *operator) deleteOldLocks(ctx context.Context, client *redis.Client, info members.Info) error {
	old, _, err := scan(ctx, client, "", 0, nil)
	if err != nil {
		return nodeerr.Explain(err, o.cfg.Timeout)
	}

	for part := range slices.Chunk(old, scanPage) {
		values := make(map[string]protocol.Value)
		for _, lock := range part {
			if lock.Value.Ours() {
				values[lock.Key] = lock.Value
			}
		}

		// If the request arrives when the server has become a node, it fails, because the meta key has
		// changed.
		if err := schema.DeleteValues(ctx, client, info.Info, values); err != nil {
			return nodeerr.Explain(err, o.cfg.Timeout)
		}
	}
	return nil
}

// checkWritable returns an error if the Redis user may not write one of the keys. The server does
// not say which key it refuses, so checkWritable finds the key by bisection.
func checkWritable(ctx context.Context, client *redis.Client, info members.Info, keys []string) error {
	nothing := make(map[string]protocol.Value)
	for _, key := range keys {
		nothing[key] = ""
	}
	err := schema.DeleteValues(ctx, client, info.Info, nothing)
	if err == nil {
		return nil
	}

	why := nodeerr.Explain(err, client.Options().ReadTimeout)
	switch half := len(keys) / 2; {
	case why.Code != nodeerr.Forbidden:
		return why
	case half == 0:
		return fmt.Errorf("%q is currently locked, but clients could not lock it on this server: %w", keys[0], why)
	default:
		return cmp.Or(checkWritable(ctx, client, info, keys[:half]), checkWritable(ctx, client, info, keys[half:]))
	}
}

// checkMajority returns an error if too many of the next nodes are current nodes that are down. No
// client could acquire a lock once such a change had started.
func (o *operator) checkMajority(ctx context.Context, next []members.Member) error {
	m, all := o.group.Check(ctx)
	var down []string
	for _, h := range all {
		why, _ := errors.AsType[*nodeerr.Error](h.Err)
		isDown := why != nil && why.Code != nodeerr.Waits
		if isDown && has(next, m.ID(h.Node.Index)) {
			down = append(down, h.Addr+": "+why.Error())
		}
	}

	if 2*len(down) >= len(next) {
		return fmt.Errorf("too few of the nodes in the new list are granting locks; %s", strings.Join(down, "; "))
	}
	return nil
}
