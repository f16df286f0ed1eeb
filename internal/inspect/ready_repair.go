package inspect

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/parallel"
	"github.com/quorumlock/quorumlock/internal/repair"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file makes sure that a node has all tickets and finished jobs before it is reported as ready, because
// the next node may then be restarted.
//
// Only a scan can find those keys, and the nodes do not record whether they have been repaired. Small nodes
// are therefore scanned by every check. Large ones are scanned once after each restart, in steps that this
// machine records, so that a probe with a short timeout continues where the previous one was killed.

const (
	// smallNode is the number of keys up to which every check scans a node.
	smallNode = 20 * scanPage
	// stepPages is the number of pages that one step scans on each node.
	stepPages = 50
)

// Recovery is the result of [Deployment.Recover].
type Recovery struct {
	Lines []string // what was repaired, as in [Repaired.Lines]
	// Err is why a node may still be missing a ticket or a finished job. Waiting is the remedy.
	Err error
	// Warning is like Err, for an obstacle that a script might wait for forever, such as a missing permission.
	Warning string
}

// Recover copies missing tickets and finished jobs to the given nodes of s, if they may need that.
func (d *Deployment) Recover(ctx context.Context, s Status, nodes []Node) Recovery {
	if slices.ContainsFunc(nodes, func(n Node) bool { return n.Wait > 0 }) {
		// Only a repair during the restart wait can preserve a ticket that is in doubt.
		return d.RecoverAll(ctx)
	}

	hasPeers := !d.cfg.Plain && s.members.Conf != nil && len(s.Nodes) > 1
	if !hasPeers || slices.ContainsFunc(nodes, func(n Node) bool { return !n.Grants }) {
		return Recovery{}
	}

	hasRestarted := slices.ContainsFunc(nodes, func(n Node) bool { return n.hasRestarted })
	progress := &scanProgress{}
	if s.hasLargeNode(ctx) {
		progress = loadProgress(nodes, d.options)
		if !hasRestarted || progress.Done {
			return Recovery{Warning: progress.warning()}
		}
	}

	var targets quorum.Set
	for _, n := range nodes {
		targets = targets.With(n.at.Index)
	}

	// If the given addresses are a clone's, a stored one leads to the original deployment, whose tickets the clone's
	// servers would outvote. So a node is changed only at an address that the operator has passed.
	var named quorum.Set
	if len(nodes) == 1 { // Its address is the argument of --ready.
		named = targets
	}
	readOnly := ^d.group.Pin(named)
	repaired, unscanned, err := s.repairInSteps(ctx, targets, readOnly, progress)

	// A valid ticket is on a majority of the nodes, so the scan cannot overlook it if it omits only a minority.
	isInconclusive := unscanned.failed&targets != 0 || s.members.Rule.Won(unscanned.failed)
	// A script may start a node that is down only after this one is ready, as after a power failure.
	isAnyDown := slices.ContainsFunc(s.Nodes, func(n Node) bool { return n.isSilent || n.isMissing })

	recovery := Recovery{Lines: repaired.Lines()}
	switch {
	case err != nil:
		recovery.addObstacle(err, ctx.Err() != nil || !(isAnyDown || isPermanent(err)))
	case repaired.Missing != 0:
		recovery.addObstacle(errNotGiven, false)
	case !hasRestarted: // Nothing suggests that the nodes are missing a key that the scan has overlooked.
	case isInconclusive:
		recovery.addObstacle(unscanned.err, !isAnyDown && nodeerr.CodeOf(unscanned.err) == nodeerr.NoAnswer)
	default:
		progress.Done = true
		progress.save()
		recovery.Warning = progress.warning()
	}
	return recovery
}

// RecoverAll is like [Deployment.Recover] for all nodes, but always scans all their keys, and reports any
// failure as a warning. It does not wait for a key to settle.
func (d *Deployment) RecoverAll(ctx context.Context) Recovery {
	repaired := d.Repair(ctx, nil)
	recovery := Recovery{Lines: repaired.Lines()}
	if repaired.Err != nil && ctx.Err() == nil {
		recovery.addObstacle(repaired.Err, false)
	}
	return recovery
}

// After returns the result of a check that was preceded by r.
func (s Server) After(r Recovery) Server {
	s.AddWarning(r.Warning)
	if s.Ready && r.Err != nil {
		s.Ready = false
		s.Error = r.Err.Error()
	}
	return s
}

const mayBeMissing = "tickets and finished jobs may still be missing, so restarting another node could lose them: "

func (r *Recovery) addObstacle(why error, waitingHelps bool) {
	if waitingHelps {
		r.Err = errors.New(mayBeMissing + why.Error())
	} else {
		r.Warning = mayBeMissing + why.Error()
	}
}

func isPermanent(err error) bool {
	why, ok := errors.AsType[*nodeerr.Error](err)
	return ok && why.Permanent
}

// hasRestarted reports whether a node has lost data or restarted since it was set up. A durable node records
// no restart, but its process is then younger than the end of its last restart wait.
func hasRestarted(info schema.Info) bool {
	started := time.UnixMicro(info.Clock).Truncate(time.Second).Add(-info.Uptime)
	return info.Forgot.UnixMicro() > 0 || (info.Durable && started.After(info.Ready))
}

// hasLargeNode reports whether a node that responds has more than smallNode keys, or does not tell.
func (s Status) hasLargeNode(ctx context.Context) bool {
	return slices.Contains(parallel.Map(s.Nodes, func(n Node) bool {
		if n.refusal != "" {
			return false
		}
		size, err := n.at.Client().DBSize(ctx).Result()
		return err != nil || size > smallNode
	}), true)
}

// repairInSteps scans the nodes from where progress has left off, and repairs the keys that each step finds.
// It stops with an error if one of the targets is then still missing a key, unless it is read-only. last is the
// inventory of the last step, and lists all nodes that could not be scanned.
func (s Status) repairInSteps(ctx context.Context, targets, readOnly quorum.Set, progress *scanProgress) (total Repaired, last inventory, _ error) {
	m := s.members
	scans := make(map[*node.Node]*steppedScan)
	for _, n := range s.Nodes {
		scans[n.at] = &steppedScan{cursor: progress.Cursors[n.life]}
		if n.refusal != "" { // A hung node would cost another timeout.
			scans[n.at].err = &nodeerr.Error{Code: n.code, Text: n.refusal}
		}
	}

	for {
		last = takeInventory(m, func(n *node.Node) scanResult { return scans[n].step(ctx, n, m.RestartWait()) })
		step := repair.Keys(ctx, m, last.disputed(m), repair.Options{ReadOnly: readOnly})
		total.Copied += step.Copied
		total.Missing |= step.Missing & targets
		total.Doubt = slices.Compact(slices.Sorted(slices.Values(append(total.Doubt, step.Doubt...))))
		if ctx.Err() != nil || (step.Missing&targets).Without(readOnly) != 0 {
			return total, last, cmp.Or(step.Err, errUnrepaired)
		}

		progress.Unreadable = progress.Unreadable || last.unreadable != ""
		progress.Cursors = make(map[string]string)
		isOver := true
		for _, n := range s.Nodes {
			progress.Cursors[n.life] = scans[n.at].cursor
			isOver = isOver && scans[n.at].isOver()
		}
		if isOver {
			return total, last, nil
		}

		progress.Unrepaired = progress.Unrepaired || total.Missing != 0
		progress.save()
	}
}

var (
	errUnrepaired = errors.New("a key is being changed")
	errNotGiven   = errors.New("a node that lacks one was not reached at an address in --addr")
)

// steppedScan is the state of a scan of one node.
type steppedScan struct {
	cursor string // empty before the first page, and "0" after the last
	err    error  // why the scan cannot continue
}

func (s *steppedScan) isOver() bool { return s.cursor == "0" || s.err != nil }

// step scans the next stepPages pages.
func (s *steppedScan) step(ctx context.Context, n *node.Node, restartWait time.Duration) (r scanResult) {
	for pages := 0; pages < stepPages && !s.isOver(); pages++ {
		var p page
		p, s.err = readPage(ctx, n.Client(), cmp.Or(s.cursor, "0"), "", restartWait)
		s.cursor = cmp.Or(p.next, s.cursor)
		r.locks = append(r.locks, p.locks...)
		r.unreadable = cmp.Or(p.unreadable, r.unreadable)
	}
	r.err = s.err
	return r
}
