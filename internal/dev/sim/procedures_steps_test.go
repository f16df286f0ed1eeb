package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/redlock"
)

// procedures lists the procedures in docs/operations.md, and faults lists the faults that may follow
// each one. Each function returns false if it is not applicable in the current state. All nodes grant
// locks after it returns.
var (
	procedures = []func(*site) bool{
		(*site).restartAll, (*site).replaceAll,
		(*site).durableOn, (*site).durableOn, (*site).durableOff,
		(*site).grow, (*site).shrink, (*site).move, (*site).goBack, (*site).goBack,
		(*site).raiseMaxTTL, (*site).lowerMaxTTL,
	}
	faults = []func(*site) bool{
		(*site).crash, (*site).loseOne, (*site).nodeAway,
		(*site).powerFailure, (*site).loseAll,
		(*site).oneFileOff, (*site).oneFileOff,
		(*site).loseLastWrites, (*site).oldSnapshot, (*site).oldSnapshot, (*site).slowWriters,
	}
)

// data describes the data that a server restarts with.
type data string

const (
	saved data = "with what it has saved"
	empty data = "empty"
	// Nodes without the durable mark may use appendfsync everysec, or only an RDB file.
	lastSync data = "without its last writes"
	snapshot data = "with its snapshot"
)

func (s *site) restartAll() bool {
	for _, n := range shuffled(s.r, s.given) {
		s.restart(saved, n)
	}
	return true
}

// replaceAll replaces each machine with an empty one at the same address.
func (s *site) replaceAll() bool {
	for _, n := range shuffled(s.r, s.given) {
		s.restart(empty, n)
	}
	return true
}

func (s *site) durableOn() bool {
	if s.durable {
		return false
	}
	s.note("init --durable")
	s.init(members.Setup{Durable: true})
	s.durable = true
	return true
}

// durableOff removes the durable mark. The nodes may then stop writing their append-only files, and
// all of them may restart from old ones.
func (s *site) durableOff() bool {
	if !s.durable {
		return false
	}
	s.note("init --change")
	s.change(s.given, s.listTTL)
	s.init(members.Setup{Change: true})
	s.durable = false
	s.filesOff(s.given, s.given)
	return true
}

func (s *site) grow() bool {
	return s.set(s.drawNodes(len(s.given)+pick(s.r, 2, 2, 2, 1), s.given, s.without(s.given)))
}

func (s *site) shrink() bool {
	size := len(s.given) - pick(s.r, 2, 2, 2, 1)
	return size > 0 && s.set(s.drawNodes(size, nil, s.given))
}

// move replaces some or all nodes with servers at other addresses.
func (s *site) move() bool {
	kept := shuffled(s.r, s.given)[:s.r.IntN(len(s.given))]
	return s.set(s.drawNodes(len(s.given), kept, s.without(s.given)))
}

// goBack changes the list of nodes, and then changes it back to the original servers.
func (s *site) goBack() bool {
	before := s.given
	if !pick(s.r, s.move, s.move, s.shrink)() {
		return false
	}
	time.Sleep(upTo(s.r, 2*s.listTTL))
	s.settle(s.r)
	return s.failed() || s.set(before)
}

func (s *site) raiseMaxTTL() bool {
	next := pick(s.r, maxTTLs...)
	if next <= s.listTTL {
		return false
	}
	s.note("clients get a MaxTTL of %v or more", next)
	s.leastTTL.Store(int64(next))
	for i, p := range s.processes {
		if p.Load().cfg.MaxTTL < next {
			_ = s.replaceProcess(i).close()
		}
	}
	time.Sleep(restartWait(s.listTTL)) // let commands with the old setting finish
	s.probe(0)
	s.change(nil, next)
	s.probe(0)
	return true
}

func (s *site) lowerMaxTTL() bool {
	next := pick(s.r, maxTTLs...)
	if next >= s.listTTL {
		return false
	}
	s.change(nil, next)
	s.leastTTL.Store(int64(next))
	s.probe(0)
	return true
}

func (s *site) crash() bool {
	s.restart(saved, pick(s.r, s.given...))
	return true
}

func (s *site) loseOne() bool {
	s.restart(empty, pick(s.r, s.given...))
	return true
}

func (s *site) powerFailure() bool {
	s.restart(saved, s.given...)
	return true
}

// loseLastWrites simulates a power failure on some or all nodes. Each affected node without a durable
// mark loses up to a second of writes.
func (s *site) loseLastWrites() bool {
	if s.durable {
		return false
	}
	s.restart(lastSync, pick(s.r, s.given, s.given, shuffled(s.r, s.given)[:1+s.r.IntN(len(s.given))])...)
	return true
}

// oldSnapshot restarts a node from a snapshot, which may predate the last change to the list of
// nodes.
func (s *site) oldSnapshot() bool {
	n := pick(s.r, s.given...)
	if len(s.given) < 3 || hasDurableMark(n) {
		return false
	}
	s.note("%s takes a snapshot", names([]*memory.Node{n}))
	n.Snapshot()
	s.snapshotTTL = s.listTTL
	time.Sleep(upTo(s.r, 2*s.listTTL))
	pick(s.r, s.raiseMaxTTL, s.raiseMaxTTL, s.lowerMaxTTL, s.grow)()
	s.restart(snapshot, n)
	return true
}

// hasDurableMark reports whether a node is marked as losing no data on restart. Restarting such a
// node with older data would violate A3.
func hasDurableMark(n *memory.Node) bool {
	meta, _ := n.Get("quorumlock:meta")
	fields := strings.Fields(meta)
	return len(fields) > 5 && fields[5] == "1"
}

func (s *site) loseAll() bool {
	s.restart(empty, s.given...)
	return true
}

// nodeAway disconnects one node and then another, without any operator intervention.
func (s *site) nodeAway() bool {
	defer s.trouble()()
	for _, n := range shuffled(s.r, s.given)[:min(2, len(s.given))] {
		s.note("%s is away", names([]*memory.Node{n}))
		n.SetFault(pick(s.r, memory.Cut, memory.Hung))
		time.Sleep(upTo(s.r, 3*s.listTTL))
		n.SetFault(memory.Healthy)
	}
	s.probe(0)
	return true
}

// oneFileOff simulates accidentally disabling one durable node's append-only file, followed by a
// restart of that node or of all nodes.
func (s *site) oneFileOff() bool {
	if !s.durable || len(s.given) < 3 {
		return false
	}
	s.durable = false
	one := []*memory.Node{pick(s.r, s.given...)}
	s.filesOff(one, pick(s.r, one, s.given))
	return true
}

// filesOff disables append-only files long enough for clients to notice, and then restarts the given
// nodes.
func (s *site) filesOff(off, restarted []*memory.Node) {
	s.note("appendonly no on %s", names(off))
	for _, n := range off {
		n.StopSaving()
	}
	s.unsaved = off
	defer func() { s.unsaved = nil }()
	time.Sleep(2*time.Second + s.listTTL/2 + upTo(s.r, s.listTTL))
	defer s.fenceBreak()()
	s.restart(saved, restarted...)
}

// restart stops nodes simultaneously, restarts them, and waits until doctor reports no problems. If
// all nodes stop, client processes may fail with them. Beforehand, some processes may be cut off from
// a node, so that their leases have only a bare majority.
func (s *site) restart(with data, nodes ...*memory.Node) {
	if s.failed() {
		return
	}
	defer s.trouble()()
	if with != saved {
		defer s.fenceBreak()()
	}
	heal := s.cutOneLink()
	s.deliverLate()
	losing := s.losing(with, nodes)
	if with == lastSync {
		s.lastSecond(losing)
	}
	if with == snapshot || (len(losing) > 0 && s.r.IntN(4) == 0) {
		s.holdBarely(pick(s.r, losing...))
	}
	s.note("%s stops", names(nodes))
	for _, n := range nodes {
		n.SetFault(memory.Cut)
	}
	all := len(nodes) == len(s.given)
	s.unconfigured.Store(all && with == empty)
	defer s.unconfigured.Store(false)
	if all {
		s.failProcesses()
	}
	time.Sleep(pick(s.r, 0, upTo(s.r, s.listTTL/4), upTo(s.r, 2*s.listTTL)))
	s.note("%s starts %s", names(nodes), with)
	for _, n := range nodes {
		if (with == lastSync || with == snapshot) && slices.Contains(losing, n) {
			n.RestartFromSnapshot()
		} else {
			n.Restart(with == empty)
		}
	}
	endangered := s.ledger.restarted(losing, s.given)
	for _, n := range nodes {
		time.Sleep(upTo(s.r, 20*time.Millisecond))
		n.SetFault(memory.Healthy)
	}
	if !(all && with == empty) && s.r.IntN(2) == 0 {
		s.rescue(with, endangered)
	}
	time.Sleep(upTo(s.r, s.listTTL/2))
	heal()
	s.durable = s.durable && with == saved
	wait := restartWait(s.listTTL)
	if with == snapshot { // The node bases its wait on the MaxTTL that it has stored, and never shortens it.
		wait = max(wait, restartWait(s.snapshotTTL))
	}
	switch {
	case all && with == empty:
		s.restore()
	case s.durable:
		wait = 0
	case 2*len(nodes) < len(s.given):
		s.probe(0)
	}
	began := time.Now()
	s.probe(wait)
	s.doctor(max(s.listTTL, pick(s.r, maxTTLs...)), wait-time.Since(began))
}

// losing returns the subset of nodes that lose data when restarted with the given data.
func (s *site) losing(with data, nodes []*memory.Node) []*memory.Node {
	switch with {
	case saved:
		return s.unsaved
	case lastSync:
		return slices.DeleteFunc(slices.Clone(nodes), hasDurableMark)
	}
	return nodes
}

// lastSecond simulates the second before a power failure. Each node syncs to disk one last time while
// workers are resuming tickets.
func (s *site) lastSecond(nodes []*memory.Node) {
	for range 2 {
		s.deliverTwice()
	}
	for _, n := range nodes {
		time.AfterFunc(upTo(s.r, time.Second), n.Snapshot)
	}
	time.Sleep(time.Second)
}

// rescue runs doctor right after nodes restart, while they are in their restart wait. If they
// restarted empty, doctor must keep the keys locked that are now on too few nodes.
func (s *site) rescue(with data, endangered []keyState) {
	s.note("doctor")
	var found inspect.Diagnosis
	s.command(s.listTTL, func(d *inspect.Deployment) { found = d.Diagnose(context.Background()) })
	if with == empty {
		s.ledger.rescued(endangered, s.given, restartWait(s.listTTL))
		s.audit()
		s.checkTold(endangered, fmt.Sprint(found.Findings))
		s.tryShielded(endangered)
	}
}

// tryShielded tries to lock the jobs that only a restart wait protects. They expire too soon for a random call to find them.
func (s *site) tryShielded(endangered []keyState) {
	for _, state := range endangered {
		if s.ledger.state(state.now).shielded {
			p := s.launch(0, s.r)
			s.try(p, state.now, s.r, false)
			_ = p.close()
		}
	}
}

// restore recovers from all nodes losing their configuration. Clients that start now do not know it
// either, and set up the nodes with their own MaxTTL and addresses. The operator therefore waits for
// the longest restart wait of any client, and then sets the list of nodes again. A client that
// restores the old list in the meantime may start a second wait.
func (s *site) restore() {
	longest := slices.Max(maxTTLs)
	s.doctor(longest, 2*restartWait(longest))
	if !s.failed() {
		s.change(s.given, s.listTTL)
		time.Sleep(time.Second) // let refused clients retry
	}
}

// trouble records the start of a fault, and returns a function that records its end.
func (s *site) trouble() (end func()) {
	s.count(&s.tally.faults)
	s.troubles.Add(1)
	return func() { s.troubles.Add(1) }
}

// fenceBreak records the start of a period in which nodes lose their fencing token counters or are
// replaced. It returns a function that records the end of the period.
func (s *site) fenceBreak() (end func()) {
	from := s.now()
	return func() { s.breaks = append(s.breaks, history.Span{From: from, Until: s.now()}) }
}

// cutOneLink may cut two processes off from one node. It returns a function that reconnects them.
func (s *site) cutOneLink() (heal func()) {
	var links []*memory.Link
	if n := pick(s.r, s.given...); len(s.given) > 2 && s.r.IntN(2) == 0 {
		for _, p := range shuffled(s.r, s.processes)[:2] {
			s.note("process %d does not reach %s", p.Load().id, names([]*memory.Node{n}))
			links = append(links, p.Load().linkTo(n))
			links[len(links)-1].SetFault(memory.Cut)
		}
		time.Sleep(upTo(s.r, 2*s.listTTL))
	}
	return func() {
		for _, link := range links {
			if !slices.ContainsFunc(s.dead, func(p *process) bool { return slices.Contains(p.links, link) }) {
				link.SetFault(memory.Healthy)
			}
		}
	}
}

// failProcesses permanently cuts off a random subset of the processes, and starts replacements. The
// processes that are cut off trust their leases until they expire.
func (s *site) failProcesses() {
	for _, i := range s.r.Perm(len(s.processes))[:s.r.IntN(len(s.processes)+1)] {
		old := s.replaceProcess(i)
		for _, link := range old.links {
			link.SetFault(memory.Cut)
		}
		old.dead.Store(true)
		s.dead = append(s.dead, old)
		time.AfterFunc(old.cfg.TTL, func() { _ = old.close() })
	}
}

// replaceProcess starts a replacement for process i, and returns the old process, which is still
// running.
func (s *site) replaceProcess(i int) (old *process) {
	next := s.launch(i+1, s.r)
	s.note("%v starts", next)
	old = s.processes[i].Swap(next)
	old.replace()
	return old
}

// set changes the nodes to next, and returns false if next is nil. A node that is being removed may
// be down during the change. Afterwards, removed nodes are either stopped or left running.
func (s *site) set(next []*memory.Node) bool {
	if next == nil {
		return false
	}
	defer s.fenceBreak()()
	for _, n := range next {
		if at := slices.Index(s.stopped, n); at >= 0 {
			with := pick(s.r, saved, empty)
			s.note("%s starts %s", names([]*memory.Node{n}), with)
			n.Restart(with == empty)
			n.SetFault(memory.Healthy)
			s.stopped = slices.Delete(s.stopped, at, at+1)
		}
	}
	removed := slices.DeleteFunc(slices.Clone(s.given), func(n *memory.Node) bool { return slices.Contains(next, n) })
	if len(removed) > 0 && len(s.given) > 2 && !s.skewed && s.r.IntN(3) == 0 {
		defer s.trouble()()
		s.stop(removed[0])
	}
	grows := len(next) > len(s.given)-len(removed)
	if s.change(next, s.listTTL) {
		s.durable = s.durable && !grows
		if s.r.IntN(3) == 0 {
			s.stop(removed...)
		}
	}
	s.probe(0)
	return true
}

func (s *site) stop(servers ...*memory.Node) {
	for _, n := range servers {
		if !slices.Contains(s.stopped, n) {
			s.note("%s stops", names([]*memory.Node{n}))
			n.SetFault(memory.Cut)
			s.stopped = append(s.stopped, n)
		}
	}
}

// longestTimeout is the longest NodeTimeout of the operator's commands.
const longestTimeout = time.Second

// command calls do with the deployment, opened as the redlock command would open it with the given
// MaxTTL.
func (s *site) command(maxTTL time.Duration, do func(*inspect.Deployment)) {
	s.commandAt(s.list(), maxTTL, do)
}

// commandAt is like command, but with the addresses of the given servers.
func (s *site) commandAt(given []*memory.Node, maxTTL time.Duration, do func(*inspect.Deployment)) {
	p := s.openAt(given, 0, redlock.Config{MaxTTL: maxTTL, NodeTimeout: pick(s.r, 100*time.Millisecond, timeout, longestTimeout)}, s.r)
	defer p.close()
	p.late.Store(s.lateness)
	d := inspect.To(p.options(), p.cfg, func() (*redlock.Locker, error) { return p.dial(), nil })
	defer d.Close()
	do(d)
}

// init runs redlock init. On nodes that are in use, it may need to be retried.
func (s *site) init(setup members.Setup) {
	if s.processes != nil && s.r.IntN(3) == 0 {
		s.withLateRequests(12, func() {
			s.command(s.listTTL, func(d *inspect.Deployment) { d.Init(context.Background(), setup) })
		})
	}
	s.command(s.listTTL, func(d *inspect.Deployment) {
		for _, n := range d.Init(context.Background(), setup).Nodes {
			if n.Error != "" {
				s.broken("redlock init succeeds on healthy nodes: %s: %s", n.Addr, n.Error)
			}
		}
	})
}

// doctor runs redlock doctor with the given MaxTTL until it reports no problems, which must happen
// within the given time.
func (s *site) doctor(maxTTL, within time.Duration) {
	end := time.Now().Add(max(0, within) + slack)
	if s.r.IntN(4) == 0 {
		s.withLateRequests(50, func() {
			s.command(maxTTL, func(d *inspect.Deployment) { d.Diagnose(context.Background()) })
		})
	}
	for !s.failed() {
		var found inspect.Diagnosis
		began, before := time.Now(), s.ledger.states()
		s.command(maxTTL, func(d *inspect.Deployment) { found = d.Diagnose(context.Background()) })
		at := slices.IndexFunc(found.Findings, func(f inspect.Finding) bool { return f.Level == inspect.Problem })
		if at < 0 {
			s.ledger.repaired(before, s.given, s.given)
			s.checkTold(before, fmt.Sprint(found.Findings))
			return
		}
		// doctor checks the nodes before its repair, which may take a restart wait.
		if began.After(end) {
			s.broken("doctor is content after a restart wait: %s: %s", found.Findings[at].Node, found.Findings[at].Text)
		}
		wait := 300.0 // ms
		for _, n := range found.Nodes {
			wait = max(wait, n.Wait)
		}
		time.Sleep(min(time.Until(began.Add(time.Duration(wait)*time.Millisecond)), time.Until(end)) + time.Millisecond)
	}
}

// change runs redlock nodes set. If next is nil, the nodes stay the same. The operator may interrupt
// the command and retry it. change reports whether the command succeeded, which it must unless the
// clocks of the old and new nodes are too far apart.
func (s *site) change(next []*memory.Node, maxTTL time.Duration) bool {
	s.note("nodes set %s --max-ttl %v", names(next), maxTTL)
	present, before := s.given, s.ledger.states()
	s.ledger.beginChange(present, next, s.stopped)
	defer s.ledger.endChange()
	s.told = ""
	if s.r.IntN(4) == 0 {
		after := upTo(s.r, 3*s.listTTL)
		s.note("it is interrupted after %v: %v", after, s.tryChange(next, maxTTL, after))
	}
	// The command waits for new nodes and old leases, both for its own change and for an interrupted
	// one. Each of its two repairs may also wait for a value to settle.
	limit := 6*restartWait(slices.Max(maxTTLs)) + 2*slack
	if s.r.IntN(2) == 0 {
		s.withLateRequests(200, func() { s.note("it has late requests: %v", s.tryChange(next, maxTTL, limit)) })
	}
	err := s.tryChange(next, maxTTL, limit)
	if err != nil && strings.Contains(err.Error(), "belongs to another deployment") {
		// A server that was removed two changes ago knows none of the current nodes.
		for _, n := range s.without(s.given) {
			if strings.Contains(err.Error(), n.Name) {
				s.note("%s is refused, and the operator deletes its settings and its list", names([]*memory.Node{n}))
				n.Del(schema.MetaKey)
				n.Del(schema.NodesKey)
			}
		}
		err = s.tryChange(next, maxTTL, limit)
	}
	for _, n := range next {
		// An interrupted change may have written its joint list only to the new servers.
		if err != nil && strings.Contains(err.Error(), n.Name+": has a newer node list") {
			s.note("the operator connects to %s, which has a newer list", names([]*memory.Node{n}))
			err = s.tryChangeAt([]*memory.Node{n}, next, maxTTL, limit)
		}
	}
	if err != nil {
		s.note("it fails: %v", err)
		shown := clocks(slices.Concat(s.given, next))
		apart := shown[len(shown)-1].Sub(shown[0]) > schema.MaxAhead
		if !apart || !strings.Contains(err.Error(), "clock") || errors.Is(err, context.DeadlineExceeded) {
			s.broken("redlock nodes set succeeds within %v: %v", limit, err)
		}
		return false
	}
	s.count(&s.tally.changes)
	s.listTTL = maxTTL
	if next != nil {
		s.mu.Lock()
		s.given = next
		s.mu.Unlock()
	}
	s.ledger.repaired(before, present, s.given)
	s.checkTold(before, s.told)
	return true
}

func (s *site) tryChange(next []*memory.Node, maxTTL, limit time.Duration) error {
	return s.tryChangeAt(s.list(), next, maxTTL, limit)
}

// tryChangeAt runs redlock nodes set once, with the addresses of the given servers.
func (s *site) tryChangeAt(given, next []*memory.Node, maxTTL, limit time.Duration) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	var addrs []string
	for _, n := range next {
		addrs = append(addrs, n.Name)
	}
	var last inspect.Step
	s.commandAt(given, s.storedMaxTTL(ctx), func(d *inspect.Deployment) {
		err = d.Change(ctx, addrs, schema.Settings{MaxTTL: maxTTL}, func(step inspect.Step) {
			last = step
			s.told += step.Text + "\n"
		})
	})
	if err != nil {
		return fmt.Errorf("%w; its last step: %s", err, last.Text)
	}
	return nil
}

// storedMaxTTL returns the MaxTTL with which [inspect.Follow] opens the nodes.
func (s *site) storedMaxTTL(ctx context.Context) (maxTTL time.Duration) {
	s.command(s.listTTL, func(d *inspect.Deployment) {
		stored, _ := d.StoredSettings(ctx)
		maxTTL = cmp.Or(stored.MaxTTL, s.listTTL)
	})
	return maxTTL
}
