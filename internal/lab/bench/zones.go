package bench

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// Setup is one of the deployments in a comparison.
type Setup struct {
	Nodes int
	RTT   []time.Duration // as in [Config]
	Zones []string        // each node's zone, or nil
}

// maxZoneName keeps the table of nodes within 80 columns.
const maxZoneName = 20

// ParseZones parses a list with one entry per node, each of the form ZONE=RTT. An entry may omit the
// round-trip time if its zone has one earlier in the list or in an earlier setup. The latest one applies.
func ParseZones(list string, earlier []Setup) (Setup, error) {
	known := map[string]time.Duration{}
	for _, s := range earlier {
		for i, zone := range s.Zones {
			known[zone] = s.RTT[i]
		}
	}
	var s Setup
	for entry := range strings.SplitSeq(list, ",") {
		zone, text, hasTime := strings.Cut(strings.TrimSpace(entry), "=")
		rtt, isKnown := known[zone]
		if err := checkZoneName(zone); err != nil {
			return Setup{}, err
		}
		if hasTime {
			var err error
			if rtt, err = time.ParseDuration(text); err != nil {
				return Setup{}, fmt.Errorf("%q is not a round-trip time such as 12ms", text)
			}
		} else if !isKnown {
			return Setup{}, fmt.Errorf("the zone %q has no round-trip time yet: write ZONE=TIME, as in east=12ms", zone)
		}
		known[zone] = rtt
		s.Nodes, s.Zones, s.RTT = s.Nodes+1, append(s.Zones, zone), append(s.RTT, rtt)
	}
	return s, nil
}

func checkZoneName(zone string) error {
	switch {
	case zone == "":
		return errors.New("a node has no zone: write ZONE=TIME, as in east=12ms")
	case utf8.RuneCountInString(zone) > maxZoneName:
		return fmt.Errorf("the name of a zone can have at most %d characters", maxZoneName)
	case !utf8.ValidString(zone) || strings.ContainsFunc(zone, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) }):
		return fmt.Errorf("the zone %q contains a space or an unprintable character", zone)
	}
	return nil
}

// worstZone returns the zone whose loss slows locking the most, or stops it. A lock waits for the slowest
// node of the fastest majority. Among equally bad zones, the first with the most nodes is the worst.
func worstZone(zones []string, rtt []time.Duration) (worst string) {
	var worstWait time.Duration
	fewestLeft := len(zones)
	for _, lost := range zones {
		var left []time.Duration
		for i, zone := range zones {
			if zone != lost {
				left = append(left, rtt[i])
			}
		}
		slices.Sort(left)
		wait := time.Duration(math.MaxInt64)
		if quorum := len(zones)/2 + 1; len(left) >= quorum {
			wait = left[quorum-1]
		}
		if wait > worstWait || (wait == worstWait && len(left) < fewestLeft) {
			worst, worstWait, fewestLeft = lost, wait, len(left)
		}
	}
	return worst
}
