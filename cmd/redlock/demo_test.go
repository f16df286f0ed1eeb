package main

import (
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// With three nodes, the minority is a single node, and so is what remains after the second kill.
func TestStoryOfThreeNodes(t *testing.T) {
	var out strings.Builder
	s := &story{out: &out, nodes: testbed.Spec{Kind: testbed.Embedded, Nodes: 3}}
	s.begin()
	s.introduce()
	for node := range 2 {
		s.event(chaos.Event{Fault: &history.Fault{Name: "kill", Nodes: []int{node + 1}}})
	}
	fits(t, out.String())
	if text := out.String(); strings.Contains(text, "1 nodes") || !strings.Contains(text, "1 node.") {
		t.Errorf("got:\n%s", text)
	}
}
