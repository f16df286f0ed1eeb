package chaos

import (
	"errors"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

func TestOutagesAreMeasured(t *testing.T) {
	var a availability
	down := errors.New("down")
	for at, err := range []error{nil, down, nil, down, down, down, nil} {
		a.record(time.Duration(at), []string{"a"}, redlock.Health{Need: 1, Nodes: []redlock.NodeHealth{{Addr: "a", Err: err}}})
	}
	if got := a.longestOutage(10); got != 3 || a.observed(1, 4) != refusing || a.observed(1, 2) != up {
		t.Errorf("got a longest outage of %d in %+v", got, a)
	}
}

// Every preset can be planned for any seed, even for a short run.
func TestPresets(t *testing.T) {
	nodes, err := testbed.Start(t.Context(), testbed.Spec{Kind: testbed.Embedded, Nodes: 11, Proxied: true})
	if err != nil {
		t.Fatal(err)
	}
	defer nodes.Close()
	for _, p := range Presets {
		if p.Layout != testbed.Independent {
			continue // these need real servers, and have no random faults
		}
		for seed := range uint64(100) {
			length := p.Duration
			if seed%2 == 1 {
				length = 15 * time.Second
			}
			faults := p.Plan(length, seed)
			_, err := nodes.Plan(faults, length, seed)
			clocks := p.Name == "clocks" && errors.Is(err, testbed.ErrUnsupported)
			if err != nil && !clocks || len(faults) == 0 {
				t.Errorf("%s for %v, seed %d: %d faults, %v", p.Name, length, seed, len(faults), err)
			}
		}
	}
}
