package bench

import (
	"context"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/delay"
)

// Scenario is the condition of the first node for a whole run. The zero value means [Healthy].
type Scenario string

const (
	Healthy Scenario = "healthy"
	Slow    Scenario = "slow" // its round trips take SlowBy longer
	Dead    Scenario = "dead" // it is killed before the warm-up
)

// SlowBy is the delay of the slow node.
const SlowBy = 20 * time.Millisecond

// String describes the scenario for people.
func (s Scenario) String() string {
	switch s {
	case Slow:
		return "one node slow"
	case Dead:
		return "one node dead"
	}
	return "healthy"
}

// condition describes the state of the nodes for people. Nodes that faults hit are not healthy.
func condition(s Scenario, faults int) string {
	if faults > 0 {
		return "faults injected"
	}
	return s.String()
}

// roundTrip returns the simulated round-trip time of a node, or 0 if it has none.
func (c *Config) roundTrip(node int) (rtt time.Duration) {
	if len(c.RTT) > 0 {
		rtt = c.RTT[min(node, len(c.RTT)-1)]
	}
	if c.Scenario == Slow && node == 0 {
		rtt += SlowBy
	}
	return rtt
}

// addDistance routes the clients through a proxy for each node that has a round-trip time.
func (r *run) addDistance() error {
	for i, node := range r.nodes.Nodes() {
		rtt := r.roundTrip(i)
		if rtt == 0 {
			continue
		}
		proxy, err := delay.Start(r.route.Addrs[i], rtt)
		if err != nil {
			return fmt.Errorf("simulate the round-trip time of node %d: %w", i+1, err)
		}
		r.proxies = append(r.proxies, proxy)
		r.route.Addrs[i] = proxy.Addr()
		r.route.Names[proxy.Addr()] = node.Addr()
	}
	return nil
}

func (r *run) removeDistance() {
	for _, proxy := range r.proxies {
		proxy.Close()
	}
}

// killNode kills the first node if the scenario calls for it.
func (r *run) killNode(ctx context.Context) error {
	if r.Scenario != Dead {
		return nil
	}
	return r.nodes.Nodes()[0].Kill(ctx)
}
