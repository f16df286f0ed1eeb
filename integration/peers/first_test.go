package main

import (
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
)

// A first Fenced lock sends no scripts to servers that have them, so it costs at most twice redsync's bytes with TLS.
func TestFirstLock(t *testing.T) {
	found := mustMeasure(t, newRunner(t, "Fenced,redsync,"+benchrun.QuietRedsync), idle(100*time.Millisecond))
	for _, c := range found.Clients {
		wantPositive(t, found, c.Name, "first trips", "first ms", "first KB")
	}

	ours, usual, quiet := found.Median("Fenced", "first KB"), found.Median("redsync", "first KB"), found.Median(benchrun.QuietRedsync, "first KB")
	if ours > 2*quiet || quiet >= usual {
		t.Errorf("Fenced sent %.1f KB, redsync %.1f KB, and %.1f KB without greetings", ours, usual, quiet)
	}
}
