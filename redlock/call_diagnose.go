package redlock

import (
	"slices"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file decides whether the nodes or this process are to blame for a missing majority.

// localError is a cause that lies in this process. It matches ErrExpired and not ErrNoQuorum, because
// other processes may well be acquiring locks.
type localError string

func (e localError) Error() string { return string(e) }
func (localError) Unwrap() error   { return ErrExpired }

const (
	errOverloaded localError = "request not sent, because this process is making more calls than the nodes can serve"
	errPaused     localError = "request not sent, because the nodes are answering too slowly"
	errStalled    localError = "this process was stalled"
)

// diagnose returns f as it is reported. An error's sentinel and text, and with them the log and the
// metrics, all derive from the result. Retries use f itself, because a request without a majority is
// retried in the same way whichever side is to blame.
func (c *core) diagnose(f *failure) *failure {
	if f.diagnosed { // A failure may be reported much later, when the nodes and this process have recovered.
		return f
	}
	d := f.excuseNodes()
	if d.cause == errOverloaded { // Calls also pile up during an outage that has not been detected yet.
		if stuck := stuckNodes(c.group.Members.Load()); stuck.provesOutage() {
			d = stuck.excuseNodes()
			d.ctxErr = f.ctxErr
		}
	}
	d.diagnosed = true
	return d
}

// excuseNodes returns a copy of f whose cause blames this process, if the healthy and the excused nodes
// together are a majority. A node is excused if this process was too busy to send it the request or to
// read its reply.
func (f *failure) excuseNodes() *failure {
	d := *f
	if f == overloaded {
		d.cause = errOverloaded
	}
	if f.failed() == 0 {
		return &d
	}

	var excused quorum.Set
	local := errOverloaded
	d.replies = slices.Clone(f.replies)
	for _, n := range f.members.Voters {
		r := &d.replies[n.Index]
		if stalled := n.Blame(r.Err); stalled != r.Err {
			r.Err = stalled
			excused = excused.With(n.Index)
			local = errStalled
		} else if nodeerr.CodeOf(r.Err) == nodeerr.Overloaded {
			excused = excused.With(n.Index)
		}
	}

	isOwnFault := excused != 0 && f.canWinWithout(f.failed().Without(excused))
	if isOwnFault {
		switch f.cause {
		case ErrNoQuorum:
			d.cause = local
		case errUnanswered:
			d.cause = unansweredError{local}
		}
	}
	return &d
}

// stuckNodes returns a failure that lists the nodes of m that are down or stuck.
func stuckNodes(m *members.Members) *failure {
	f := noQuorum(m)
	now := clock.Now()
	for _, n := range m.Voters {
		if down := n.Down(); down != nil {
			f.replies[n.Index].Err = down
		} else if n.IsStuck(now) {
			f.replies[n.Index].Err = errOverdue
		}
	}
	return f
}
