package builtin

import (
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// obstaclesOf returns the obstacles that an injection creates for holders. f is the injection's record,
// which lasts until clients have noticed the recovery and any restart wait is over.
func obstaclesOf(i testbed.Injection, f history.Fault, waits bool) (obstacles []history.Obstacle) {
	o := history.Obstacle{Kind: history.Silent, Process: f.Process, Span: history.Span{From: f.Begin, Until: f.Recovered}}
	changesList := i.Fault.Kind == testbed.Nodes
	switch {
	case i.Client != "" && f.Process == 0: // The operator holds no lease of the run.
		return nil
	case i.Error != "" || changesList:
		o.Kind = history.Forgetful
		o.LastGrant = f.Recovered
	case i.Fault.Kind == testbed.Slow:
		o.Kind = history.Slow
		o.RoundTrip, _ = time.ParseDuration(i.Fault.Value)
	case f.Tolerated:
		o.Kind = history.Slow
	case waits:
		o.Kind = history.Forgetful
		o.LastGrant = f.Recovered // A master may keep granting until it is replaced.
		if i.Fault.Kind == testbed.Kill || i.Fault.Kind == testbed.Flush {
			o.LastGrant = f.Active
		}
	}

	if len(f.Nodes) == 0 {
		return []history.Obstacle{o}
	}
	for _, node := range f.Nodes {
		o.Node = node
		obstacles = append(obstacles, o)
	}
	return obstacles
}
