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
		zone, rtt, err := parseZone(entry, known)
		if err != nil {
			return Setup{}, err
		}
		known[zone] = rtt
		s.Nodes++
		s.Zones = append(s.Zones, zone)
		s.RTT = append(s.RTT, rtt)
	}
	return s, nil
}

// parseZone parses ZONE=RTT, or a ZONE whose round-trip time is known.
func parseZone(entry string, known map[string]time.Duration) (string, time.Duration, error) {
	zone, text, hasTime := strings.Cut(strings.TrimSpace(entry), "=")
	if err := checkZoneName(zone); err != nil {
		return "", 0, err
	}

	if !hasTime {
		rtt, isKnown := known[zone]
		if !isKnown {
			return "", 0, fmt.Errorf("the zone %q has no round-trip time yet: write ZONE=TIME, as in east=12ms", zone)
		}
		return zone, rtt, nil
	}

	rtt, err := time.ParseDuration(text)
	if err != nil {
		return "", 0, fmt.Errorf("%q is not a round-trip time such as 12ms", text)
	}
	return zone, rtt, nil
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
			worst = lost
			worstWait = wait
			fewestLeft = len(left)
		}
	}
	return worst
}
