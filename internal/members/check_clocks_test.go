package members

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// A check blames the clocks that are wrong, even where a node with a correct clock is the one that refuses.
func TestClocksBlameTheWrongOne(t *testing.T) {
	const refuses, stop = ": will not grant locks until the clock is corrected", ": locking can stop"
	for _, c := range []struct {
		ahead []time.Duration   // of nodes a, b, c and so on, in seconds
		want  map[string]string // the start of each node's error or warning
	}{
		{[]time.Duration{0, 1, -1}, nil},
		{[]time.Duration{600, 600, 600}, nil}, // Only this machine's clock is wrong.
		{[]time.Duration{600}, nil},
		{[]time.Duration{0, 0, 120}, map[string]string{"c": "clock is 2m0s ahead of the other nodes and this machine" + refuses}},
		{[]time.Duration{0, 0, -120}, map[string]string{"c": "clock is 2m0s behind the other nodes and this machine" + stop}},
		{[]time.Duration{0, 0, -40}, map[string]string{"c": "clock is 40s behind the other nodes and this machine: fencing tokens"}},
		{[]time.Duration{600, 600, 480}, map[string]string{"c": "clock is 2m0s behind the other nodes" + stop}},
		{[]time.Duration{0, 120}, map[string]string{"b": "clock is 2m0s ahead of a and this machine" + refuses}},
		{[]time.Duration{0, -120}, map[string]string{
			"a": "will not grant locks, because the clock of b is 2m0s behind a and this machine",
			"b": "clock is 2m0s behind a and this machine" + stop,
		}},
		{[]time.Duration{0, -120, -120}, map[string]string{
			"a": "will not grant locks, because the clock of b is 2m0s behind a and this machine, and the clock of c is",
			"b": "clock is 2m0s behind a",
			"c": "clock is 2m0s behind a",
		}},
		{[]time.Duration{0, 120, 120}, map[string]string{"b": "clock is 2m0s ahead of a", "c": "clock is 2m0s ahead of a"}},
		{[]time.Duration{0, 0, 0, -120}, map[string]string{"d": "clock is 2m0s behind the other nodes"}},
		{[]time.Duration{0, 0, -120, -120}, map[string]string{
			"a": "will not grant locks, because the clock of c",
			"b": "will not grant locks, because the clock of c",
			"c": "clock is 2m0s behind a, b and this machine",
			"d": "clock is 2m0s behind a, b and this machine",
		}},
		{[]time.Duration{0, 0, 0, 120, -120}, map[string]string{"d": "clock is 2m0s ahead of a, b, c", "e": "clock is 2m0s behind a, b, c"}},
		{[]time.Duration{-120, -120, -120, -120, 0}, map[string]string{"e": "clock is 2m0s ahead of the other nodes, but agrees with this machine"}},
	} {
		var all []Health
		for i, seconds := range c.ahead {
			answer := Info{Info: schema.Info{Clock: 1}}
			all = append(all, Health{Node: &node.Node{Index: i}, Addr: string(rune('a' + i)), Info: answer, Ahead: seconds * time.Second})
		}
		m := &Members{Layout: Layout{stored: schema.Settings{MaxTTL: 30 * time.Second}}}
		m.ClocksOf(all).addTo(all)

		for _, h := range all {
			got := h.Warning()
			if h.Err != nil {
				got = fmt.Sprint(h.Err, got)
			}
			if want := c.want[h.Addr]; !strings.HasPrefix(got, want) || (want == "" && got != "") {
				t.Errorf("%d, node %s: got %q, want %q", c.ahead, h.Addr, got, want)
			}
		}
	}
}
