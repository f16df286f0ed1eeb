package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file keeps bench from setting up the user's nodes. A Fenced client stores its settings on empty
// nodes, where they would outlast the benchmark and bind the services that come later.

// plainAdvice is for nodes on which only Plain mode can lock.
const plainAdvice = "use --plain to measure Plain mode, which needs no setup"

// checkPrepared returns an error if existing nodes have not been set up for Fenced mode. It stores nothing.
// Other problems are left to [redlock.Locker.Check].
func (r *run) checkPrepared(ctx context.Context) error {
	if len(r.Existing) == 0 || r.Plain {
		return nil
	}

	d, err := inspect.Open(r.Existing, redlock.Config{TTL: r.TTL, MaxTTL: r.MaxTTL, Deployment: r.Deployment})
	if err != nil {
		return err
	}
	defer d.Close()

	var empty []string
	unprepared := testbed.Patiently(ctx, func(ctx context.Context) error {
		nodes := d.Peek(ctx).Nodes
		prepared := 0
		empty = nil
		for _, n := range nodes {
			if n.IsNew() {
				empty = append(empty, n.Addr)
			} else if n.RTT > 0 {
				prepared++
			}
		}
		if prepared <= len(nodes)/2 { // An empty minority is a deployment that has lost some data.
			return errors.New("not set up for Fenced mode")
		}
		return nil
	})
	if unprepared == nil || empty == nil {
		return nil
	}
	return fmt.Errorf("%s: %w: %s, or prepare the nodes first (see redlock init --help)", strings.Join(empty, ", "), unprepared, plainAdvice)
}

// withPlainAdvice adds advice to the error of a check if the user's nodes reject Fenced mode's commands, as
// a proxy or a user with few permissions does.
func (r *run) withPlainAdvice(health redlock.Health, err error) error {
	rejects := func(n redlock.NodeHealth) bool {
		code := nodeerr.CodeOf(n.Err)
		return code == nodeerr.Forbidden || (code == nodeerr.Other && nodeerr.IsServerError(n.Err))
	}
	isFencedOnOwnNodes := len(r.Existing) > 0 && !r.Plain
	if err == nil || !isFencedOnOwnNodes || !slices.ContainsFunc(health.Nodes, rejects) {
		return err
	}
	return fmt.Errorf("%w; or %s", err, plainAdvice)
}
