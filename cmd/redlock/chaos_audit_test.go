package main

import (
	"encoding/json"
	"regexp"
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/chaos/audit"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// counterTest returns a module with an ordinary short test, in which three instances increment a counter.
// The environment variable BUG breaks it.
func counterTest(t *testing.T) string {
	return newService(t, map[string]string{"counter_test.go": `package service
import ("context"; "os"; "sync"; "testing"; "time"; "github.com/quorumlock/quorumlock/redlock")
func TestCounter(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	var mu sync.Mutex
	var newest, counter, writes uint64
	access := func(lease *redlock.Lease, use func()) {
		mu.Lock()
		defer mu.Unlock()
		if lease.Fence() >= newest || os.Getenv("BUG") == "no-fencing" {
			newest = lease.Fence()
			use()
		}
	}
	var instances sync.WaitGroup
	for range 3 {
		locker, err := redlock.DialEnv(redlock.Config{})
		if err != nil {
			t.Fatal(err)
		}
		defer locker.Close()
		instances.Go(func() {
			for i := range 20 {
				lease, err := locker.Lock(ctx, "counter")
				if err != nil || i == 10 && os.Getenv("BUG") == "forgets-unlock" {
					return
				}
				var read uint64
				access(lease, func() { read = counter })
				time.Sleep(5 * time.Millisecond)
				access(lease, func() { counter, writes = read+1, writes+1 })
				lease.Unlock(ctx)
			}
		})
	}
	if instances.Wait(); counter != writes {
		t.Error("updates were lost")
	}
}`})
}

// The manual's first command passes a correct service with a short test.
func TestChaosAudit(t *testing.T) {
	t.Parallel()
	dir := counterTest(t)
	r := startChaos(t, dir, fromManual(t, `(?m)^(redlock chaos audit -- .*)$`)[0])
	r.wantExit(exitPass, "pass storage rejects a stale holder")
	_, answers, _ := strings.Cut(r.seen, "running no-faults")
	fits(t, answers)
	links := regexp.MustCompile(`href="(.*?)"`).FindAllStringSubmatch(read(t, dir+"/latest/index.html"), -1)
	if len(links) < 4 || !strings.Contains(answers, "n/a   work stops") {
		t.Errorf("got the links %q, and:\n%s", links, answers)
	}
	for _, link := range links {
		read(t, dir+"/latest/"+link[1])
	}
}

// An audit finds a bug, and so does the command that it prints.
func TestChaosAuditFindsBugs(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const line = "redlock chaos audit --nodes embedded:1 --json --skip kill-majority,isolated-holder "
	r := startChaos(t, counterTest(t), line+"-- env BUG=no-fencing go test -vet=off")
	var result audit.Report
	if err := json.Unmarshal([]byte(r.await(`{"verdict"`)), &result); err != nil || len(result.Answers) != len(audit.Questions) {
		t.Fatalf("got %v for:\n%s", err, r.seen)
	}
	r.wantExit(exitFail, "failed under stale-holder.")
	startChaos(t, r.Dir, result.Answers[3].Command).wantExit(exitFail, "updates were lost")
	startChaos(t, r.Dir, line+"--skip stale-holder -- env BUG=forgets-unlock go test -vet=off").wantExit(exitUnknown, "forgotten Unlock")
}
