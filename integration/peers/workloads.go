package main

import (
	"fmt"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
	"github.com/quorumlock/quorumlock/internal/report"
)

// workload is what all clients do in turn.
type workload struct {
	Name, Title string
	turn.Task   // without what differs from turn to turn
	nodes       int
	clients     []string // that take part
	Peer        string   // what the others are compared with
	hung        bool     // one node stops answering after the warm-up
	disk        bool     // servers write to disk before they answer
	versions    bool     // only for comparing versions
}

// family is the name by which the flag -only chooses the workload.
func (w workload) family() string { return strings.TrimRight(w.Name, "0123456789") }

var workloads = []workload{
	onRedis(workload{Name: "single", Title: "1 worker", Task: workers(1)}),
	onRedis(workload{Name: "distinct16", Title: "16 workers, distinct keys", Task: workers(16), versions: true}),
	onRedis(workload{Name: "distinct64", Title: "64 workers, distinct keys", Task: workers(64), versions: true}),
	onRedis(workload{Name: "distinct", Title: "256 workers, distinct keys", Task: workers(256)}),
	onRedis(workload{Name: "contended", Title: "64 workers, one key", Task: turn.Task{Workers: 64, OneKey: true}}),
	onRedis(workload{Name: "hung", Title: "64 workers, distinct keys, one node of five hung", Task: workers(64), hung: true}),
	onDisk(workload{Name: "disk64", Title: "64 workers, distinct keys, written to disk", Task: workers(64)}),
	onDisk(workload{Name: "disk1", Title: "1 worker, written to disk", Task: workers(1)}),
	callers(10),
	callers(100),
	callers(1000),
	callers(10_000),
	callers(100_000),
}

func workers(count int) turn.Task { return turn.Task{Workers: count} }

// onRedis makes w a comparison of locks on Redis.
func onRedis(w workload) workload {
	w.nodes = 5
	w.clients = []string{"Fenced", "Plain", "redsync", "redsync over rueidis"}
	w.Peer = "redsync"
	return w
}

// onDisk makes w a comparison with other databases.
func onDisk(w workload) workload {
	w.nodes = 3
	w.disk = true
	w.clients = []string{"Fenced", "etcd", "PostgreSQL advisory"}
	w.Peer = "etcd"
	return w
}

// callers is a step of the curve of more and more callers.
func callers(n int) workload {
	return workload{
		Name:    fmt.Sprint("callers", n),
		Title:   report.Grouped(n) + " callers",
		Task:    turn.Task{Workers: n, Hold: 10 * time.Millisecond, Leases: 100, TTL: 3 * time.Second},
		nodes:   3,
		clients: []string{"Fenced", "redsync"},
	}
}
