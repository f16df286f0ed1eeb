package members

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/timing"
	"github.com/quorumlock/quorumlock/quorum"
)

// This file compares the nodes' clocks, and answers two separate questions.
//
// Which nodes refuse locks? Those that are far ahead of the median, from which proposals are derived. Of two
// clocks that is always the later one, even if the other is at fault. One slow clock can therefore stop a correct
// node while a third is down.
//
// Which clocks are wrong? Those that differ from most others, including this machine's. This answer is used
// only in messages, because no decision may depend on the client's wall clock.

// Clocks is a reading of the clocks of the nodes that have answered.
type Clocks struct {
	readings []clockReading
	maxTTL   time.Duration
}

type clockReading struct {
	index int
	addr  string
	ahead time.Duration // of this machine's clock
}

// ClocksOf returns the clocks that a check of these members has read.
func (m *Members) ClocksOf(all []Health) Clocks {
	c := Clocks{maxTTL: m.stored.MaxTTL}
	for _, h := range all {
		if h.Info.Answered() {
			c.readings = append(c.readings, clockReading{h.Node.Index, h.Addr, h.Ahead})
		}
	}
	return c
}

// Clocks returns the clocks on which a proposal at now is based.
func (m *Members) Clocks(now clock.Instant) Clocks {
	c := Clocks{maxTTL: m.stored.MaxTTL}
	for _, n := range m.Voters {
		if shown := n.Clock(now); shown != 0 {
			c.readings = append(c.readings, clockReading{n.Index, n.Addr(), time.Until(time.UnixMicro(shown))})
		}
	}
	return c
}

// ClockOffsets returns, for each node that answered, how far its clock is ahead of this machine's.
func ClockOffsets(all []Health) (offsets []time.Duration) {
	for _, h := range all {
		if h.Info.Answered() {
			offsets = append(offsets, h.Ahead)
		}
	}
	return offsets
}

// Refusal returns an error if the clocks make a node refuse proposals, and otherwise nil. The error names the
// clock that is wrong, which may be another node's.
func (c Clocks) Refusal(index int) *nodeerr.Error {
	if !refusing(c.readings).Has(index) {
		return nil
	}

	own := c.readingOf(index)
	if own.ahead-c.reference() > c.tolerance() {
		return clockError("clock is %s: will not grant locks until the clock is corrected", c.describe(own))
	}
	return clockError("will not grant locks, because %s", c.describeWrong())
}

// CheckWithout returns an error if the clocks would keep the other nodes from satisfying rule, for a client
// that cannot read the given node's clock.
func (c Clocks) CheckWithout(index int, rule quorum.Rule) error {
	others := slices.DeleteFunc(slices.Clone(c.readings), func(r clockReading) bool { return r.index == index })
	left := rule.Members().Without(quorum.Set(0).With(index))
	if !rule.Won(left) || rule.Won(left.Without(refusing(others))) {
		return nil
	}
	return clockError("the other nodes could not form a majority, because %s", c.describeWrong())
}

// addTo adds an error to each node that refuses proposals, and a warning to each other node whose clock is
// wrong.
func (c Clocks) addTo(all []Health) {
	for i := range all {
		h := &all[i]
		if !h.Info.Answered() {
			continue
		}

		if refusal := c.Refusal(h.Node.Index); refusal != nil && h.Err == nil {
			h.Err = refusal
		} else if warning := c.warning(h.Node.Index); warning != nil {
			h.Warnings = append(h.Warnings, warning)
		}
	}
}

// warning returns an error if a node's clock is wrong by enough to matter, and otherwise nil.
func (c Clocks) warning(index int) *nodeerr.Error {
	own := c.readingOf(index)
	off := (own.ahead - c.reference()).Abs()

	var risks []string
	if off > schema.MaxAhead {
		risks = append(risks, "locking can stop although a majority of the nodes is up")
	}
	if off > c.maxTTL {
		risks = append(risks, "fencing tokens might not increase after data loss")
	}
	if risks == nil {
		return nil
	}
	return clockError("clock is %s: %s", c.describe(own), strings.Join(risks, ", and "))
}

func (c Clocks) readingOf(index int) clockReading {
	return c.readings[slices.IndexFunc(c.readings, func(r clockReading) bool { return r.index == index })]
}

// refusing returns the nodes that refuse a proposal that is based on these readings; see [Members.Proposal].
func refusing(readings []clockReading) (nodes quorum.Set) {
	if len(readings) == 0 {
		return 0
	}

	offsets := make([]time.Duration, len(readings))
	for i, r := range readings {
		offsets[i] = r.ahead
	}
	limit := timing.Median(offsets) + schema.MaxAhead

	for _, r := range readings {
		if r.ahead > limit {
			nodes = nodes.With(r.index)
		}
	}
	return nodes
}

// reference returns the offset of the node's clock that is most likely correct: the one with which the most
// clocks agree, counting this machine's. In a tie, it is the one closest to this machine's.
func (c Clocks) reference() time.Duration {
	votes := func(r clockReading) int {
		count := len(c.agreeingWith(r.ahead))
		if c.agree(r.ahead, 0) {
			count++
		}
		return count
	}
	return slices.MaxFunc(c.readings, func(a, b clockReading) int {
		return cmp.Or(cmp.Compare(votes(a), votes(b)), cmp.Compare(b.ahead.Abs(), a.ahead.Abs()))
	}).ahead
}

// tolerance returns by how much two clocks that agree may differ. If a node refuses proposals, at least one
// clock therefore disagrees with the reference.
func (c Clocks) tolerance() time.Duration { return min(c.maxTTL, schema.MaxAhead/2) }

func (c Clocks) agree(a, b time.Duration) bool { return (a - b).Abs() <= c.tolerance() }

// agreeingWith returns the addresses of the nodes whose clocks agree with this offset.
func (c Clocks) agreeingWith(ahead time.Duration) (addrs []string) {
	for _, r := range c.readings {
		if c.agree(r.ahead, ahead) {
			addrs = append(addrs, r.addr)
		}
	}
	return addrs
}

// describeWrong describes each clock that disagrees with the reference.
func (c Clocks) describeWrong() string {
	reference := c.reference()
	var wrong []string
	for _, r := range c.readings {
		if !c.agree(r.ahead, reference) {
			wrong = append(wrong, fmt.Sprintf("the clock of %s is %s", r.addr, c.describe(r)))
		}
	}
	return strings.Join(wrong, ", and ")
}

// describe returns how a clock differs from the reference, such as "2m0s behind the other nodes". Unless all
// other nodes agree, it lists the evidence, because the reference is only a guess.
func (c Clocks) describe(r clockReading) string {
	reference := c.reference()
	direction := "ahead of"
	if r.ahead < reference {
		direction = "behind"
	}

	witnesses := c.agreeingWith(reference)
	if len(witnesses) > 1 && len(witnesses) == len(c.readings)-1 {
		witnesses = []string{"the other nodes"}
	}
	text := fmt.Sprintf("%v %s %s", (r.ahead - reference).Abs().Round(time.Second), direction, strings.Join(witnesses, ", "))

	switch {
	case c.agree(reference, 0):
		text += " and this machine"
	case c.agree(r.ahead, 0):
		text += ", but agrees with this machine"
	}
	return text
}

func clockError(format string, args ...any) *nodeerr.Error {
	return &nodeerr.Error{Code: nodeerr.WrongClock, Text: fmt.Sprintf(format, args...)}
}
