package main

import (
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/chaos/builtin"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// Whatever happens to the nodes, the guarantees hold: mutual exclusion, increasing fencing tokens, no
// leftover keys, and a waiter acquires the lock soon after the fault. No attempt fails while a minority
// is faulty, and none succeeds while a majority is.
func TestFaults(t *testing.T) {
	for name, group := range faults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, row := range group.rows { // the rows run sequentially
				t.Run(row.list, func(t *testing.T) {
					cfg := chaos.Config{Nodes: testbed.Spec{Kind: group.kind, Nodes: 5}, Plain: row.plain, Duration: 2 * time.Second, Preset: chaos.Preset{
						Faults: strings.Fields(row.list), Need: map[string]int{}, Processes: [][]string{{"short", "free"}, {"short", "long", "free"}},
					}}
					if row.outage {
						cfg.Duration, cfg.Preset.Need["outage"] = 4*time.Second, 1
					}
					play(t, cfg)
				})
			}
		})
	}
}

// faults lists the fault schedules to run, by kind of node.
var faults = map[string]struct {
	kind testbed.Kind
	rows []row
}{
	"containers": {testbed.Docker, []row{
		{list: "kill:minority@0.2s+0.5s kill:all:empty@2s+1s", outage: true},
	}},
	"processes": {testbed.Process, []row{
		{list: "pause:minority@0.2s+1s"},
		{list: "pause:majority@0.2s+1.5s", outage: true},
		{list: "kill:next@0.2s+0.1s/0.6s"},
		{list: "pause:holder@0.2s+1.5s"},
		{list: "kill:holder@0.2s"},
		{list: "kill:1:empty@0.2s+0.1s flush:all@1s"},
		{list: "clock-rate:1:1.083@0s+2s clock-rate:1:0.917@0s+2s"}, // chrony's maximum slew rate
		{list: "clock-step:2:-1h@0.2s"},
	}},
	"networks": {testbed.Process, []row{
		{list: "cut:minority@0.2s+1s"},
		{list: "cut:minority@0.2s+1s", plain: true},
		{list: "black-hole:minority@0.2s+1s"},
		{list: "drop-replies:minority@0.2s+1s"},
		{list: "drop-replies:majority@0.2s+1.5s", outage: true},
		{list: "slow:all:20ms@0s+2s"},
	}},
}

type row struct {
	list          string
	outage, plain bool
}

// A server in protected mode rejects clients on other machines, including containers. The error
// explains this.
func TestProtectedMode(t *testing.T) {
	t.Parallel()
	addr := start(t, testbed.Spec{Kind: testbed.Docker, Nodes: 1}).Addrs()[0]
	admin := redis.NewClient(&redis.Options{Addr: addr})
	defer admin.Close()
	if err := admin.ConfigSet(t.Context(), "protected-mode", "yes").Err(); err != nil {
		t.Fatal(err)
	}
	refused(t, dial(t, []string{addr}, usual), "DENIED Redis is running in protected mode")
}

// playing limits the chaos runs to one per core. Their workers lock as fast as they can, so more runs
// would starve each other and miss their time limits.
var playing = make(chan struct{}, runtime.GOMAXPROCS(0))

// play runs a chaos test whose workers are processes of this test binary. It fails the test unless every
// guarantee was exercised and held.
//
// A top-level test that uses play must not call t.Parallel. The other tests start so many processes that a run
// could stall throughout and prove nothing, or lose a lease without any fault, because its TTL is only a second.
func play(t *testing.T, cfg chaos.Config) *chaos.Report {
	testutil.Long(t)
	playing <- struct{}{}
	defer func() { <-playing }()
	cfg.TTL, cfg.Seed, cfg.Notify = time.Second, 1, func(chaos.Event) {}
	cfg.Worker = func() *exec.Cmd {
		cmd := exec.Command(os.Args[0])
		cmd.Env = append(os.Environ(), workerVariable+"=1")
		return cmd
	}
	report, err := builtin.Run(t.Context(), cfg)
	missing(t, err)
	for _, r := range report.Verdict.Results {
		t.Logf("%-4s %-12s %s %v", r.Outcome, r.Name, r.Saw, r.Problems)
	}
	t.Logf("stalls: %v", report.History.Stalls)
	if report.Verdict.Outcome != history.Pass {
		t.Errorf("got the verdict %s (troubles: %q)", report.Verdict.Outcome, report.Verdict.Why)
	}
	return report
}
