package main

import (
	"cmp"
	"strings"
)

// labels are the column headings for figures whose names don't explain themselves. The names are
// the keys in saved results, so a heading can change without a new measurement.
var labels = map[string]string{
	"locks/s":          "Locks/s",
	"p50 ms":           "p50 (ms)",
	"p99 ms":           "p99 (ms)",
	"max ms":           "Max (ms)",
	"client µs":        "Client CPU (µs)",
	"nodes µs":         "Server CPU (µs)",
	"node µs":          "CPU per node (µs)",
	"node %":           "Node CPU (% of a core)",
	"node KB":          "Node memory per process (KB)",
	"failed %":         "Failed (%)",
	"lost":             "Leases lost",
	"allocations":      "Allocations",
	"commands":         "Commands per lock",
	"commands/s":       "Commands per second",
	"served":           "Processes served",
	"connections":      "Connections per process",
	"new connections":  "TLS handshakes per process",
	"CPU limit":        "Processes at half a core",
	"connection limit": "Processes at 10,000 connections",
	"recovery s":       "Recovery, median (s)",
	"worst recovery s": "Recovery, worst (s)",

	"round trip ms":    "Round trip (ms)",
	twoRoundTrips:      "p50 vs. two round trips",
	"p50 trips":        "p50 (round trips)",
	"p99 trips":        "p99 (round trips)",
	"hold ms":          "Hold (ms)",
	"hand-over ms":     "Handoff (ms)",
	"smallest share %": "Smallest share (%)",

	"first trips": "Round trips",
	"first ms":    "Time to lock (ms)",
	"first KB":    "Sent to lock and unlock (KB)",
	"idle KB":     "Sent per minute (KB)",

	"wait ÷ hold":              "Longest wait vs. longest hold",
	"writer's longest wait ms": "Writer's longest wait (ms)",
	"readers' longest hold ms": "Readers' longest hold (ms)",
	"writer's locks/s":         "Write locks/s",
	"readers' locks/s":         "Read locks/s",
	"lock, many ÷ few":         "Lock, 10,000 vs. 1,000 readers",
	"lock µs, few":             "Lock, 1,000 (µs)",
	"lock µs, many":            "Lock, 10,000 (µs)",
	"unlock, many ÷ few":       "Unlock, 10,000 vs. 1,000 readers",
	"unlock µs, few":           "Unlock, 1,000 (µs)",
	"unlock µs, many":          "Unlock, 10,000 (µs)",
}

// label returns the heading of a column; see [result.Of].
func label(column string) string {
	name, base, isRatio := strings.Cut(column, "÷ ")
	if labels[column] != "" || !isRatio {
		return cmp.Or(labels[column], column)
	}
	withoutUnit, _, _ := strings.Cut(label(cmp.Or(strings.TrimSpace(name), "locks/s")), " (")
	return withoutUnit + " vs. " + strings.Replace(base, "Fenced", "Lock", 1)
}
