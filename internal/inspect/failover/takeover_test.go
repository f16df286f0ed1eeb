package failover

import (
	"bytes"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file tests that two Sentinels never lead a failover at the same time.

// If the chosen replica hangs, the leader's failover is aborted before the next Sentinel is asked. Otherwise,
// if the replica resumed just as the next Sentinel announced its own choice, there would be two masters.
func TestChosenReplicaResumes(t *testing.T) {
	w := newWorld(t, quick)
	c := w.cast()
	wantWrites := w.startWrites([]*testbed.Server{c.leader})
	chosen := 0
	r, err := w.run(t.Context(), func(step Step) {
		if step != Chosen {
			return
		}
		switch chosen++; chosen {
		case 1:
			w.stall(12*time.Second, c.next)
		case 2:
			for _, v := range w.views() {
				if v.Addr == c.leader.Addr() && v.Master.Has("failover_in_progress") {
					t.Error("the first leader is still in its failover")
				}
			}
			_ = c.next.Resume(t.Context())
		}
	})
	t.Logf("%+v; %v", r, err)
	if chosen < 2 {
		t.Fatal("the replica was promoted before it hung")
	}
	w.eventually("there is one master", w.checkOneMaster)
	wantWrites()
}

// If the command loses contact with the leader right after asking it, that Sentinel still completes the
// failover. Asking the next Sentinel would start a second one, against a master that is accepting writes.
func TestLeaderBecomesUnreachable(t *testing.T) {
	w := newWorld(t, quick)
	w.cast()
	var requests atomic.Int64
	addr := w.bed.AdminAddrs()[0]
	for _, s := range w.bed.Sentinels() {
		addr = strings.Replace(addr, s.Addr(), w.linkUntilFailover(s.Addr(), &requests), 1)
	}
	group, _ := access.GroupAt(addr)
	wantWrites := w.startWrites(w.bed.Sentinels())

	r, err := Run(t.Context(), Config{Group: group, Progress: func(_ Step, text string) { t.Log(text) }})
	t.Logf("%+v; %v", r, err)
	if requests.Load() == 0 {
		t.Fatal("no Sentinel was asked")
	}
	time.Sleep(time.Second)
	w.eventually("there is one master", w.checkOneMaster)
	wantWrites()
}

// linkUntilFailover returns the address of a proxy to a Sentinel, which counts SENTINEL FAILOVER in
// requests. The proxy that forwards the first such request drops all replies from then on.
func (w *world) linkUntilFailover(sentinel string, requests *atomic.Int64) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { _ = l.Close() })
	request := fmt.Appendf(nil, "FAILOVER\r\n$%d\r\n%s\r\n", len(w.group.Name), w.group.Name)
	var cut atomic.Bool
	forward := func(to, from net.Conn, passes func(data []byte) bool) {
		defer to.Close()
		for buffer := make([]byte, 4096); ; {
			n, err := from.Read(buffer)
			if err != nil {
				return
			}
			if passes(buffer[:n]) {
				_, _ = to.Write(buffer[:n]) // The other direction notices a closed connection.
			}
		}
	}
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			out, err := net.Dial("tcp", sentinel)
			if err != nil {
				_ = in.Close()
				continue
			}
			go forward(in, out, func([]byte) bool { return !cut.Load() })
			go forward(out, in, func(data []byte) bool {
				if bytes.Contains(data, request) && requests.Add(1) == 1 {
					cut.Store(true)
				}
				return true
			})
		}
	}()
	return l.Addr().String()
}
