package testbed

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/parallel"
)

// action is what a fault does to one node or client. Instant faults have no undo.
type action struct {
	inject, undo func(ctx context.Context) error
}

// each calls do for all actions concurrently, with a shared timeout of 30 s.
func each(actions []action, do func(context.Context, action) error) error {
	ctx, cancel := context.WithTimeoutCause(context.Background(), 30*time.Second, errors.New("timed out after 30s"))
	defer cancel()
	return errors.Join(parallel.Map(actions, func(a action) error { return do(ctx, a) })...)
}

// nodeAction returns what a fault does to a node.
func nodeAction(n *Node, f Fault) action {
	duration, _ := time.ParseDuration(f.Value)
	switch f.Kind {
	case Kill:
		data := Data(f.Value != "empty")
		return action{
			inject: n.Kill,
			undo:   func(ctx context.Context) error { return n.Start(ctx, data) },
		}
	case Pause:
		return action{inject: n.Pause, undo: n.Resume}
	case Flush:
		return action{inject: n.Flush}
	case KillReplica, Failover, Isolate, Move:
		return shardAction(n.backend.(*shard), f.Kind)
	case Cut:
		return linkAction(n.Link, memory.Cut, 0)
	case BlackHole:
		return linkAction(n.Link, memory.BlackHole, 0)
	case DropReplies:
		return linkAction(n.Link, memory.DropReplies, 0)
	case Slow:
		return linkAction(n.Link, memory.Healthy, duration)
	case ClockStep:
		return action{
			inject: func(context.Context) error { return n.Clock.Step(duration) },
			undo:   func(context.Context) error { return n.Clock.Step(-duration) },
		}
	default: // ClockRate
		rate, _ := strconv.ParseFloat(f.Value, 64)
		return action{
			inject: func(context.Context) error { return n.Clock.Rate(rate) },
			undo:   func(context.Context) error { return n.Clock.Rate(1) },
		}
	}
}

// shardAction returns the action of a fault that requires replicas.
func shardAction(s *shard, kind FaultKind) action {
	switch kind {
	case KillReplica:
		return action{inject: s.killReplica, undo: func(ctx context.Context) error { return s.start(ctx, Keep) }}
	case Failover:
		return action{inject: s.failOver}
	case Isolate:
		return action{inject: s.isolate, undo: s.reconnect}
	default: // Move
		return action{
			inject: func(ctx context.Context) error { return s.moveSlot(ctx, s.neighbor) },
			undo:   func(ctx context.Context) error { return s.moveSlot(ctx, s) },
		}
	}
}

// serverAction returns what a fault on a machine does to one of its servers.
func serverAction(s *Server, f Fault) action {
	switch f.Kind {
	case Kill:
		data := Data(f.Value != "empty")
		return action{inject: s.Kill, undo: func(ctx context.Context) error { return s.Start(ctx, data) }}
	case Pause:
		return action{inject: s.Pause, undo: s.Resume}
	default: // Isolate
		return action{inject: s.isolate, undo: s.reconnect}
	}
}

func linkAction(link *Link, fault memory.Fault, delay time.Duration) action {
	return action{
		inject: func(context.Context) error { return link.Set(fault, delay) },
		undo:   func(context.Context) error { return link.Set(memory.Healthy, 0) },
	}
}

// victimAction returns what a fault does to a client process.
func victimAction(w Victim, f Fault) action {
	switch f.Kind {
	case Kill:
		return action{inject: func(context.Context) error { return w.Kill() }}
	case Cut:
		return action{
			inject: func(context.Context) error { return w.SetCut(true) },
			undo:   func(context.Context) error { return w.SetCut(false) },
		}
	case Slow:
		delay, _ := time.ParseDuration(f.Value)
		return action{
			inject: func(context.Context) error { return w.Send(delay) },
			undo: func(context.Context) error {
				_ = w.Send(time.Duration(0)) // fails after Stop
				return nil
			},
		}
	default: // Pause
		return action{
			inject: func(context.Context) error { return w.Suspend() },
			undo:   func(context.Context) error { return w.Resume() },
		}
	}
}
