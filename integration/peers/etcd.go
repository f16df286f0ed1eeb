//go:build etcd

// etcd takes longer to compile than everything else combined, so this project's tests leave it out. To
// test this file:
//
//	go test -tags etcd

package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

func init() {
	workerTags = "etcd"
	clients = append(clients, client{
		Name:  "etcd",
		Note:  "`concurrency.Mutex` on three members. Each worker has its own session, because mutexes only exclude other sessions.",
		start: startEtcd,
	})
}

func startEtcd(ctx context.Context, dir string, w workload) (servers, error) {
	program := filepath.Join(dir, "etcd")
	build := exec.CommandContext(ctx, "go", "build", "-o", program, "go.etcd.io/etcd/server/v3")
	if out, err := build.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("build etcd: %w: %s", err, out)
	}
	ports, err := freePorts(2 * w.nodes)
	if err != nil {
		return nil, err
	}
	clientPorts, peerPorts := ports[:w.nodes], ports[w.nodes:]
	var members []string
	for i, port := range peerPorts {
		members = append(members, fmt.Sprintf("member%d=http://127.0.0.1:%s", i, port))
	}
	p := &programs{stop: os.Kill}
	for i, port := range clientPorts {
		addr := "127.0.0.1:" + port
		peer := "http://127.0.0.1:" + peerPorts[i]
		p.addrs = append(p.addrs, addr)
		p.processes = append(p.processes, exec.Command(program,
			"--name", fmt.Sprint("member", i),
			"--data-dir", filepath.Join(dir, "etcd-"+port),
			"--log-level", "fatal",
			"--initial-cluster", strings.Join(members, ","),
			"--initial-advertise-peer-urls", peer,
			"--listen-peer-urls", peer,
			"--advertise-client-urls", "http://"+addr,
			"--listen-client-urls", "http://"+addr))
	}
	return p, p.start(ctx)
}
