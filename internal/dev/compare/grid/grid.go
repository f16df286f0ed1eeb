package grid

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"hash/fnv"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/dev/chance"
	"github.com/quorumlock/quorumlock/redlock"
)

var (
	only    = flag.String("cells", "", "run only the cells whose names match this regular expression")
	full    = flag.Bool("full", false, "run every operation in every setup")
	first   = flag.Int("first", 0, "the number of the first sample")
	samples = flag.Int("samples", 1, "how often to run each cell")
	listed  = flag.String("listed", "", "run only the cells that this file lists, one per line")
	output  = flag.String("output", "", "the file for the results, as JSON")
)

// cell is one scenario.
type cell struct {
	operation operation
	event     event
	timing    timing
	setup     setup
}

func (c cell) String() string {
	return strings.Join([]string{c.operation.name, c.event.name, string(c.timing), c.setup.name}, " / ")
}

// rotation thins out the grid. In the other setups, each pair of event and timing meets
// every rotation-th operation, starting with a different one each time.
const rotation = 5

func cells(full bool) (all []cell) {
	for s, setup := range setups {
		for e, event := range events {
			for t, timing := range timings {
				for o, operation := range operations {
					c := cell{operation, event, timing, setup}
					if isChosen := full || s == 0 || setup.name == "Plain" || (s+e+t+o)%rotation == 0; isChosen && c.isPossible() && (full || !c.isRedundant()) {
						all = append(all, c)
					}
				}
			}
		}
	}
	return slices.Concat(all, busyCells(), fleetCells(), tunnelCells(), guessCells())
}

// isRedundant reports whether other cells take the same paths through the library. A short packet loss
// looks like a hang, and a long one like a dead path. A lease from TryLock is like one from Lock.
func (c cell) isRedundant() bool {
	return c.event.name == "packet loss for 300ms" || c.event.name == "packet loss for 40s" ||
		(c.operation.name == "TryLock" && c.timing != beforeCall)
}

func (c cell) isPossible() bool {
	switch {
	case c.event.fits != nil && !c.event.fits(c.setup):
		return false
	case c.setup.cfg.Mode == redlock.Plain && !c.operation.plain:
		return false
	case c.timing == beforeCall:
		return c.setup.slowRTT == 0 // The link slows down only during the work.
	}
	return !c.operation.noWork
}

// sample runs a cell once. With the replay overlay, the same number always gives the same result.
func (c cell) sample(t *testing.T, number int) (seen map[string]float64) {
	hash := fnv.New64()
	fmt.Fprint(hash, c, number)
	if c.operation.inRealTime {
		return c.play(t, hash.Sum64())
	}
	defer chance.Fix(t, hash.Sum64())()
	synctest.Test(t, func(t *testing.T) { seen = c.play(t, hash.Sum64()) })
	return seen
}

// Run checks the scenarios themselves, unless the compare command asks for their results.
func Run(t *testing.T) {
	redis.SetLogger(silence{})
	if *output == "" {
		checkScenarios(t)
	} else {
		writeResults(t)
	}
}

func writeResults(t *testing.T) {
	matches := regexp.MustCompile(*only).MatchString
	if *listed != "" {
		names, err := os.ReadFile(*listed)
		if err != nil {
			t.Fatal(err)
		}
		matches = func(name string) bool { return strings.Contains(string(names), "\n"+name+"\n") }
	}
	results := make(map[string][]map[string]float64)
	for _, c := range slices.DeleteFunc(cells(*full), func(c cell) bool { return !matches(c.String()) }) {
		for i := range *samples {
			results[c.String()] = append(results[c.String()], c.sample(t, *first+i))
		}
	}
	encoded, _ := json.Marshal(results) // cannot fail: there are only strings and finite numbers
	if err := os.WriteFile(*output, encoded, 0o644); err != nil {
		t.Fatal(err)
	}
}

type silence struct{}

func (silence) Printf(context.Context, string, ...any) {}

// checkScenarios guards against a comparison that means nothing, because the operations fail even
// without an event, or because the events have no effect.
func checkScenarios(t *testing.T) {
	for _, c := range cells(false) {
		if c.setup.name != setups[0].name && c.setup.name != "TLS" {
			continue
		}
		switch {
		case c.event.name == "nothing":
			for measure, value := range c.sample(t, 0) {
				if value > 0 && !strings.HasPrefix(measure, "seconds") {
					t.Errorf("%v: %s", c, measure)
				}
			}
		case strings.HasSuffix(c.event.name, "for 40s") && c.timing == duringWork && c.operation.name != "Once an hour":
			// The key of an hourly job has a TTL of 30 s.
			if seen := c.sample(t, 0); seen["lost the lease"] != 1 {
				t.Errorf("%v: the lease survived: %v", c, seen)
			}
		}
	}
}
