package bench

import (
	"context"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/delay"
)

// Scenario is the condition of the nodes for a whole run. The zero value means [Healthy].
type Scenario string

const (
	Healthy  Scenario = "healthy"
	Slow     Scenario = "slow"      // the first node's round trips take SlowBy longer
	Dead     Scenario = "dead"      // the first node is killed before the warm-up
	ZoneLost Scenario = "zone-lost" // so are all nodes of the worst zone; requires [Config.Zones]
)

// SlowBy is the delay of the slow node.
const SlowBy = 20 * time.Millisecond

// String returns a human-readable description of the scenario.
func (s Scenario) String() string {
	switch s {
	case Slow:
		return "one node slow"
	case Dead:
		return "one node dead"
	case ZoneLost:
		return "zone lost"
	}
	return "healthy"
}

// condition returns a human-readable description of the nodes' state. Nodes that are targeted by faults
// do not count as healthy.
func condition(s Scenario, faults int) string {
	if faults > 0 {
		return "faults"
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

// killNodes kills the nodes that are down in the scenario.
func (r *run) killNodes(ctx context.Context) error {
	if r.Scenario == ZoneLost {
		r.result.LostZone = worstZone(r.Zones, r.RTT)
	}
	for i, node := range r.nodes.Nodes() {
		isDead := r.Scenario == Dead && i == 0
		isInLostZone := r.Scenario == ZoneLost && r.Zones[i] == r.result.LostZone
		if isDead || isInLostZone {
			if err := node.Kill(ctx); err != nil {
				return err
			}
			r.result.killed++
		}
	}
	return nil
}
