package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

// An independent master may stop only while all the others grant locks. The integration tests cover
// Sentinel groups and clusters.
func TestCanStop(t *testing.T) {
	inWorld(t, func(w *world) {
		w.expect(w.run("status", "--can-stop", "a"), exitPass, "can be stopped now")
		w.expect(w.run("status", "--can-stop", "d"), exitFail, "not one of the nodes")
		w.expect(w.run("status", "--can-stop", "a:x"), exitUnknown, "--can-stop has an invalid port")
		w.expect(w.run("status", "--can-stop", "a", "--ready", "a"), exitUnknown, "either --ready or --can-stop")

		w.nodes[1].Restart(true)
		w.expect(w.run("status", "--can-stop", "a"), exitFail, "must keep running: b:6379")
		w.expect(w.run("status", "--can-stop", "a", "--json"), exitFail, `"addr":"a:6379","ready":false`)
		if r := w.run("status", "--can-stop", "a", "--json"); strings.Contains(fmt.Sprint(r), "missing") {
			w.Errorf("a node in its restart wait counts as missing: %v", r)
		}
		w.expect(w.run("status", "--can-stop", "b"), exitPass, "can be stopped now")
		time.Sleep(time.Minute) // b's restart wait
		w.expect(w.run("status", "--can-stop", "a"), exitPass, "can be stopped now")
	})
}

// A master with replicas must fail over before it stops, however healthy it is.
func TestCanStopRefusesAMasterWithReplicas(t *testing.T) {
	inWorld(t, func(w *world) {
		testutil.Replicate(w, w.nodes[3], 2)
		w.must("init", "-a", "d", "--replicas", "2")
		w.expect(w.run("status", "-a", "d", "--replicas", "2", "--can-stop", "d"), exitFail, "fail over first")
	})
}
