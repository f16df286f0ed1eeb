package bench

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"
	"time"
	"unicode/utf8"
)

func TestWorstZone(t *testing.T) {
	for list, want := range map[string]string{
		"a=1ms":                       "a",
		"far=70ms,near=1ms,mid=12ms":  "near", // Losing mid is just as bad, but near comes first.
		"far=70ms,mid=12ms,mid":       "mid",  // No majority is left.
		"a=1ms,b=2ms,b,c=3ms,c":       "b",    // Every loss leaves 3 ms, and b has more nodes than a.
		"a=9ms,a,b=1ms,c=2ms,d=3ms":   "b",
		"a=9ms,e=8ms,b=1ms,b,c=2ms":   "b",
		"a=1ms,a,b=50ms,b,b":          "b",
		"a=1ms,b=2ms,c=9ms,c":         "c", // Half is not a majority.
		"a=0,b=0,c=0":                 "a",
		"x=70ms,a=1ms,b=1ms,c=1ms,x":  "a",
		"x=70ms,y=60ms,a=1ms,b=2ms,a": "a",
	} {
		s, err := ParseZones(list, nil)
		if got := worstZone(s.Zones, s.RTT); err != nil || got != want {
			t.Errorf("%s: got %q, %v; want %q", list, got, err, want)
		}
	}
}

// A list parses to the setup that it was written from, whether or not it repeats the times of known zones.
// A damaged list is either rejected or still yields one printable zone and one time per node.
func TestParseZones(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	names := []string{"a", "us-east-1a", "zürich", "<b>", "5"}
	for range 1000 {
		var earlier []Setup
		known := map[string]time.Duration{}
		for range 3 {
			var want Setup
			var entries []string
			for range 1 + random.IntN(7) {
				zone, rtt := names[random.IntN(len(names))], time.Duration(random.IntN(3))*1500*time.Microsecond
				entry := fmt.Sprint(zone, "=", rtt)
				if last, ok := known[zone]; ok && last == rtt && random.IntN(2) == 0 {
					entry = zone
				}
				known[zone], entries = rtt, append(entries, entry)
				want.Nodes, want.Zones, want.RTT = want.Nodes+1, append(want.Zones, zone), append(want.RTT, rtt)
			}
			list := strings.Join(entries, ",")
			if got, err := ParseZones(list, earlier); err != nil || !reflect.DeepEqual(got, want) {
				t.Fatalf("%s: got %+v, %v; want %+v", list, got, err, want)
			}
			at := random.IntN(len(list) + 1)
			damaged := list[:at] + []string{",", "=", " ", "\x1b", "\xff", strings.Repeat("x", 30)}[random.IntN(6)] + list[at:]
			if got, err := ParseZones(damaged, earlier); err == nil {
				all := strings.Join(got.Zones, "")
				if len(got.Zones) != got.Nodes || len(got.RTT) != got.Nodes || strings.ContainsAny(all, ",= \x1bx") || !utf8.ValidString(all) {
					t.Fatalf("%q: got %+v", damaged, got)
				}
			}
			earlier = append(earlier, want)
		}
	}
}
