package main

import (
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// A service under load moves from redsync to Plain mode without preparing its servers, and later to
// Fenced mode. No request fails, and no two requests hold the same key at once.
func TestMoveThroughPlain(t *testing.T) {
	t.Parallel()
	for name, layout := range map[string]testbed.Layout{
		"masters":  testbed.Independent,
		"sentinel": testbed.Sentinel,
		"cluster":  testbed.Cluster,
	} {
		t.Run(name, func(t *testing.T) {
			if layout != testbed.Independent {
				testutil.Slow(t)
			}
			t.Parallel()
			s := startService(t, layout)
			s.mode = redlock.Plain
			if layout == testbed.Cluster {
				s.deploy(s.withBoth)
			}
			s.deploy(s.withThisLibrary)

			s.prepareNodes()
			s.mode = redlock.Fenced
			s.deploy(s.withThisLibrary)
			s.lowerMaxTTL()
			s.finish()
		})
	}
}
