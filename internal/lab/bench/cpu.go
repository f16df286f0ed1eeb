package bench

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// This file finds out whether the clients and the nodes had to wait for this machine's CPUs.

// saturatedAbove is the share of the CPUs' time above which a process that wakes up usually has to wait.
const saturatedAbove = 0.8

// cpuTimes is how long some CPUs have been running, and how long they were busy, in clock ticks.
type cpuTimes struct{ total, busy float64 }

// parseCPUTimes adds up the lines of Linux's /proc/stat for the CPUs that isUsable accepts.
func parseCPUTimes(stat string, isUsable func(cpu int) bool) (times cpuTimes) {
	const idle, iowait, firstGuest = 4, 5, 9 // The guests' times are included in other columns.
	for line := range strings.Lines(stat) {
		var cpu int
		fields := strings.Fields(line)
		if len(fields) < firstGuest {
			continue
		}
		if _, err := fmt.Sscanf(fields[0], "cpu%d", &cpu); err != nil || !isUsable(cpu) {
			continue
		}

		for i := 1; i < firstGuest; i++ {
			ticks, _ := strconv.ParseFloat(fields[i], 64)
			times.total += ticks
			if i != idle && i != iowait {
				times.busy += ticks
			}
		}
	}
	return times
}

// busySince returns the share of the time that the CPUs were busy, or 0 if it is unknown.
func (t cpuTimes) busySince(before cpuTimes) float64 {
	if t.total <= before.total {
		return 0
	}
	return min(1, (t.busy-before.busy)/(t.total-before.total))
}

// sharesMachine reports whether a node ran on the same machine as the clients.
func (r *Result) sharesMachine() bool {
	return r.Kind != "" || slices.ContainsFunc(r.Nodes, func(n NodeResult) bool {
		host, _, _ := net.SplitHostPort(n.Addr)
		ip, _ := netip.ParseAddr(host)
		return ip.IsLoopback() || host == "localhost" || strings.HasPrefix(n.Addr, "/")
	})
}

// warnIfSaturated returns one warning if the CPUs were saturated in any of the runs.
func warnIfSaturated(runs ...*Result) []string {
	var worst *Result
	for _, r := range runs {
		isSaturated := r.Locks > 0 && r.busy > saturatedAbove
		if isSaturated && (worst == nil || r.busy > worst.busy) {
			worst = r
		}
	}
	if worst == nil {
		return nil
	}

	who := "The clients"
	if worst.sharesMachine() {
		who = "The clients and the nodes"
	}

	share := fmt.Sprintf("%.0f%%", 100*worst.busy)
	if len(runs) > 1 {
		share = "up to " + share
	}

	fix := "an idle machine with more CPUs"
	switch l := worst.Load; {
	case l.Rate > 0:
		fix = "a lower --rate, or " + fix
	case l.Workers > 1 && l.Leases == 0: // A curve is meant to overload the process.
		fix = "--workers 1, or " + fix
	}
	return []string{fmt.Sprintf("%s competed for this machine's CPUs, which were %s busy, so the latency includes waiting for a CPU. Use %s.", who, share, fix)}
}
