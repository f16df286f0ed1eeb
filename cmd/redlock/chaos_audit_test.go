package main

import (
	"encoding/json"
	"fmt"
	"html"
	"os"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/chaos/audit"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// counterTest returns a module with an ordinary short test, in which three instances increment a counter.
// The environment variable BUG breaks it. It keeps locking for more than command.SettleTime after the first fault,
// because the verdict would otherwise depend on how soon go test exits.
func counterTest(t *testing.T) string {
	return newService(t, map[string]string{"counter_test.go": `package service
import ("os"; "sync"; "testing"; "time"; "github.com/quorumlock/quorumlock/redlock")
func TestCounter(t *testing.T) {
	ctx := t.Context()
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
		locker, err := redlock.DialEnv(redlock.Config{MaxWait: 3 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		defer locker.Close()
		instances.Go(func() {
			for i := range 20 {
				lease, err := locker.Lock(ctx, "counter")
				if err != nil {
					t.Log(err)
				}
				if err != nil || i == 10 && os.Getenv("BUG") == "forgets-unlock" {
					return
				}
				var read uint64
				access(lease, func() { read = counter })
				time.Sleep(30 * time.Millisecond)
				access(lease, func() { counter, writes = read+1, writes+1 })
				lease.Unlock(ctx)
			}
		})
	}
	instances.Wait()
	if counter != writes {
		t.Error("updates were lost")
	}
}`})
}

// readPage returns a page's HTML, without the markup that keeps a flag on one line.
func readPage(t *testing.T, path string) string {
	return strings.NewReplacer("<code>", "", "</code>", "").Replace(read(t, path))
}

// The manual's first command passes a correct service with a short test.
func TestChaosAudit(t *testing.T) {
	t.Parallel()
	dir := counterTest(t)
	r := startChaos(t, dir, fromManual(t, `(?m)^(redlock chaos audit -- go test .*)$`)[0])
	r.wantExit(exitPass, "pass storage rejects a stale holder")
	_, answers, _ := strings.Cut(r.seen, "running no-faults")
	fits(t, answers)
	if strings.Contains(answers, "--seed") {
		t.Errorf("got a command to repeat a run that needs no attention:\n%s", answers)
	}
	links := regexp.MustCompile(`href="(.*?)"`).FindAllStringSubmatch(read(t, dir+"/latest/index.html"), -1)
	if len(links) < 4 || !strings.Contains(answers, "n/a   work stops") {
		t.Errorf("got the links %q, and:\n%s", links, answers)
	}
	for _, link := range links {
		read(t, dir+"/latest/"+link[1])
	}
}

// jobTest returns a module with a test in which three instances run a job for 10 s, and check nothing.
// The environment variables MODE, TTL and WORK configure it, and with BUG the job ignores its context.
func jobTest(t *testing.T) string {
	return newService(t, map[string]string{"job_test.go": `package service
import ("context"; "os"; "sync"; "testing"; "time"; "github.com/quorumlock/quorumlock/redlock")
func TestJob(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	var cfg redlock.Config
	cfg.Mode.UnmarshalText([]byte(os.Getenv("MODE")))
	cfg.TTL, _ = time.ParseDuration(os.Getenv("TTL"))
	work, _ := time.ParseDuration(os.Getenv("WORK"))
	var instances sync.WaitGroup
	for range 3 {
		locker, err := redlock.DialEnv(cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer locker.Close()
		instances.Go(func() {
			for ctx.Err() == nil {
				locker.Do(ctx, "jobs/export", func(ctx context.Context, _ *redlock.Lease) error {
					if os.Getenv("BUG") != "" {
						ctx = context.Background()
					}
					select { case <-ctx.Done(): case <-time.After(work): }
					return nil
				})
			}
		})
	}
	instances.Wait()
}`})
}

// Work that outlives its lease fails, although the test passes and go test would hide its log. Work
// that is shorter than its lease never passes, and the verdict states the real TTL.
func TestChaosFindsOverruns(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const cut, audit = "isolated-holder", "audit --skip kill-majority"
	for _, c := range []struct {
		env, preset string
		code        int
		says        string
	}{
		{"MODE=fenced WORK=4s BUG=1", cut, exitFail, `FAIL Work on "jobs/export" outlived its lease`},
		{"MODE=fenced WORK=4s", cut, exitPass, "disconnected a lock holder"},
		{"MODE=fenced WORK=200ms BUG=1", cut, exitUnknown, "ends before a rival can take over"},
		{"MODE=plain TTL=2s WORK=4s BUG=1", audit, exitFail, "FAIL work stops when its lease is lost"},
		{"MODE=plain TTL=2s WORK=4s", audit, exitPass, "Not applicable to this setup: kill-minority, stale-holder."},
		{"MODE=plain WORK=4s BUG=1", cut, exitUnknown, "cannot shorten the TTL of 10s in Plain mode"},
		{"MODE=plain WORK=4s BUG=1", audit, exitUnknown, "cannot shorten the TTL of 10s in Plain mode"},
	} {
		t.Run(c.env+" "+c.preset, func(t *testing.T) {
			t.Parallel()
			r := startChaos(t, jobTest(t), "env "+c.env+" redlock chaos "+c.preset+" --nodes embedded:1 -- go test -vet=off -count=1 ./...")
			r.wantExit(c.code, c.says)
			if strings.Contains(r.seen, "seen:") {
				t.Errorf("got a blind spot, although the job uses Do and keeps its log:\n%s", r.seen)
			}
			if strings.Contains(r.seen, "WARN redlock:") || strings.Contains(c.env, "plain") && strings.Contains(r.seen, "capped") {
				t.Errorf("got the library's log, or a cap that does not apply:\n%s", r.seen)
			}
		})
	}
}

// The verdict sees the library's log however go test is started, and ignores unit tests that provoke an
// overrun on in-memory nodes.
func TestChaosCountsOverrunsOnItsOwnNodes(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	dir := newService(t, map[string]string{"job_test.go": `package service
import ("context"; "testing"; "testing/synctest"; "time"; "github.com/quorumlock/quorumlock/redlock"; "github.com/quorumlock/quorumlock/redlock/redlocktest")
func TestInMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := redlocktest.Start(t, 3)
		locker := nodes.Locker(redlock.Config{})
		locker.Do(t.Context(), "unit", func(context.Context, *redlock.Lease) error { nodes.CutOff(locker); time.Sleep(time.Minute); return nil })
	})
}
func TestOnChaos(t *testing.T) {
	locker, err := redlock.DialEnv(redlock.Config{MaxHold: 500 * time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}
	defer locker.Close()
	locker.Do(t.Context(), "real", func(context.Context, *redlock.Lease) error { time.Sleep(4 * time.Second); return nil })
}`})
	r := startChaos(t, dir, "redlock chaos no-faults --nodes embedded:1 -- env A=b go -C . test -vet=off -count=1 ./...")
	r.wantExit(exitUnknown, `Work on "real" outlived its lease (1 warning`)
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

// If the run without faults fails, the command that the audit prints for it passes once the bug is fixed.
func TestChaosRepeatsAFailedBaseline(t *testing.T) {
	testutil.Long(t)
	t.Parallel()
	dir := writeFiles(t, map[string]string{"check.sh": "#!/bin/sh\nredlock run k -- sleep 3 && [ -e fixed ]\n"})
	r := startChaos(t, dir, "redlock chaos audit --nodes embedded:3 --json --skip kill-majority,isolated-holder,stale-holder -- ./check.sh")
	var result audit.Report
	testutil.Must(t, json.Unmarshal([]byte(r.await(`{"verdict"`)), &result))
	r.wantExit(exitFail, "fails without faults")
	if page := readPage(t, dir+"/latest/no-faults/index.html"); !strings.Contains(page, result.Baseline.Command) {
		t.Errorf("the run's page does not show the command %q", result.Baseline.Command)
	}

	testutil.Must(t, os.WriteFile(dir+"/fixed", nil, 0o600))
	startChaos(t, dir, result.Baseline.Command).wantExit(exitPass, "The command passed")
}

// leaseWork is a service whose three instances run 3 s of work under the kind of lease that its first argument names. The
// second one is how: "careful" and "careless" work uses Lease.Do, and "unlock" calls Unlock.
const leaseWork = `package main
import ("context"; "log"; "os"; "sync"; "time"; "github.com/quorumlock/quorumlock/redlock")
func acquire(ctx context.Context, l *redlock.Locker) (*redlock.Lease, error) {
	switch os.Args[1] {
	case "semaphore":
		return l.Semaphore("pool", 2).Acquire(ctx)
	case "set":
		return l.LockAll(ctx, "accounts/1", "accounts/2")
	case "try":
		return l.TryLock(ctx, "report")
	}
	lease, err := l.Lock(ctx, "upload")
	if err != nil {
		return nil, err
	}
	ticket, err := lease.Detach(ctx)
	if err != nil {
		return nil, err
	}
	return l.Resume(ctx, ticket)
}
func work(ctx context.Context, _ *redlock.Lease) error {
	if os.Args[2] != "careful" {
		ctx = context.Background()
	}
	select { case <-ctx.Done(): case <-time.After(3 * time.Second): }
	return nil
}
func main() {
	ctx, end := context.Background(), time.Now().Add(12*time.Second)
	var all sync.WaitGroup
	for range 3 {
		l, err := redlock.DialEnv(redlock.Config{MaxWait: 5 * time.Second})
		if err != nil {
			log.Fatal(err)
		}
		defer l.Close()
		all.Go(func() {
			for ; time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
				if lease, err := acquire(ctx, l); err == nil && os.Args[2] == "unlock" {
					work(ctx, lease)
					lease.Unlock(ctx)
				} else if err == nil {
					lease.Do(ctx, work)
				}
			}
		})
	}
	all.Wait()
}`

// Under every kind of lease, the audit judges work in Lease.Do, and names that method if it cannot see the work.
func TestChaosJudgesWorkUnderAnyLease(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	needRedisServer(t)
	dir := newService(t, map[string]string{"main.go": leaseWork})
	buildService(t, dir)

	for _, kind := range []string{"semaphore", "set", "try", "ticket"} {
		for how, want := range map[string]struct {
			code int
			says string
		}{
			"careful":  {exitPass, "The command passed under isolated-holder. Not tested"},
			"careless": {exitFail, "outlived its lease"},
			"unlock":   {exitUnknown, "Use Lease.Do as soon as you have the lease"},
		} {
			t.Run(kind+" "+how, func(t *testing.T) {
				t.Parallel()
				const line = "redlock chaos audit --nodes process:3 --skip kill-minority,kill-majority,stale-holder -- "
				startChaos(t, t.TempDir(), line+dir+"/service "+kind+" "+how).wantExit(want.code, want.says)
			})
		}
	}
}

// remedies is a service whose three instances compete for 10 s. Its environment removes one kind of evidence.
const remedies = `package main
import ("context"; "log"; "log/slog"; "os"; "sync"; "sync/atomic"; "time"; "github.com/quorumlock/quorumlock/redlock")
func setting(name string, usual time.Duration) time.Duration {
	if d, err := time.ParseDuration(os.Getenv(name)); err == nil {
		return d
	}
	return usual
}
var working atomic.Int32
func work(ctx context.Context, _ *redlock.Lease) error {
	if working.Add(1) > 1 && os.Getenv("CHECKS") != "" {
		log.Fatal("two instances are working")
	}
	defer working.Add(-1)
	if os.Getenv("BUG") == "endless" {
		select {}
	} else if os.Getenv("BUG") == "deaf" {
		ctx = context.Background()
	}
	select { case <-ctx.Done(): case <-time.After(setting("WORK", 20*time.Millisecond)): }
	return nil
}
func main() {
	cfg := redlock.Config{MaxWait: setting("WAIT", 3*time.Second)}
	if os.Getenv("LOG") == "discard" {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	end := time.Now().Add(setting("FOR", 10*time.Second))
	var all sync.WaitGroup
	for i := range 3 {
		l, err := redlock.DialEnv(cfg)
		if err != nil {
			log.Fatal(err)
		}
		keys := []string{"orders/1"}
		if i == 0 && os.Getenv("LONELY") != "" {
			keys = append(keys, "lonely")
		}
		for _, key := range keys {
			all.Go(func() {
				for ; ; time.Sleep(100 * time.Millisecond) {
					if err := l.Do(context.Background(), key, work); err != nil {
						if os.Getenv("ERRORS") != "hide" {
							log.Print(err)
						}
						if os.Getenv("BUG") == "quits" {
							return
						}
					}
					if time.Now().After(end) {
						return
					}
				}
			})
		}
	}
	if os.Getenv("BUG") == "endless" {
		time.Sleep(time.Until(end))
		return
	}
	all.Wait()
	time.Sleep(setting("LINGER", 0))
}`

// Each inconclusive answer names a remedy, which gives the question an answer.
func TestChaosAuditRemedies(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	needRedisServer(t)
	dir := newService(t, map[string]string{"main.go": remedies})
	buildService(t, dir)
	waiver := fromManual(t, "another lock library, pass `(--skip .*?)`")[0]

	for name, c := range map[string]struct {
		preset, env, says string
		flags, newEnv     string // the remedy
		code              int
		then              string
	}{
		"a short test":   {"stale-holder", "FOR=200ms", "Too few overlaps", "", "FOR=10s", exitPass, "pass storage rejects a stale holder ("},
		"a lonely key":   {"stale-holder", "LONELY=1", "pass --key", "--key 'orders/*'", "", exitPass, "pass storage rejects a stale holder ("},
		"a brief run":    {"kill-minority", "FOR=0s WORK=0s LINGER=5s", "lock for longer", "", "FOR=10s LINGER=0s", exitPass, "pass requests survive"},
		"a worker quits": {"kill-majority", "FOR=10s WAIT=1s BUG=quits LINGER=30s", "stops at a lock error", "", "BUG= FOR=35s LINGER=0s", exitPass, "pass the command handles"},
		"an early exit":  {"kill-majority", "FOR=4s WAIT=1s ERRORS=hide", "print the error", "", "FOR=35s ERRORS=", exitPass, "pass the command handles an outage"},
		"a long wait":    {"kill-majority", "WAIT=90s", "MaxWait of 20s", "", "WAIT=20s FOR=35s", exitPass, "pass the command handles an outage"},
		"no log":         {"isolated-holder", "WORK=4s LOG=discard", "library's log", "", "LOG=", exitPass, "pass work stops"},
		"a hidden bug":   {"isolated-holder", "WORK=4s LOG=discard BUG=deaf", "library's log", "", "LOG=", exitFail, "outlived its lease"},
		"endless work":   {"isolated-holder", "WORK=4s BUG=endless", "Make it return", "", "BUG=", exitPass, "pass work stops"},
		"its own check":  {"isolated-holder", "WORK=4s LOG=discard", waiver, waiver, "CHECKS=1", exitPass, "pass the command survives a lost lease"},
		"which fails":    {"isolated-holder", "WORK=4s LOG=discard BUG=deaf", waiver, waiver, "CHECKS=1", exitFail, "two instances are working"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			line := onlyQuestion(c.preset) + " %s -- env %s " + dir + "/service"
			r := startChaos(t, t.TempDir(), fmt.Sprintf(line, "", c.env))
			r.wantExit(exitUnknown, c.says)
			if page := read(t, r.Dir+"/latest/"+c.preset+"/index.html"); !strings.Contains(page, "INCONCLUSIVE") {
				t.Errorf("the run's page contradicts the audit:\n%s", page)
			}

			startChaos(t, t.TempDir(), fmt.Sprintf(line, c.flags, c.env+" "+c.newEnv)).wantExit(c.code, c.then)
		})
	}
}

// onlyQuestion returns the beginning of an audit's command line that skips all presets but one.
func onlyQuestion(preset string) string {
	line := "redlock chaos audit --nodes process:3"
	for _, q := range audit.Questions {
		if q.Preset != preset {
			line += " --skip " + q.Preset
		}
	}
	return line
}

// redlock run terminates its job when the lease is lost, so the audit needs no waiver, even without its messages.
func TestChaosAuditOfRedlockRun(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	needRedisServer(t)
	for flags, code := range map[string]int{"": exitPass, "--quiet 2>/dev/null": exitPass, "--on-lost warn": exitUnknown} {
		t.Run(flags, func(t *testing.T) {
			if strings.Contains(flags, "/dev/null") && runtime.GOOS != "linux" {
				t.Skip("only Linux shows which process a holder is")
			}
			t.Parallel()
			script := "for _ in 1 2 3; do redlock run " + flags + " report -- sleep 4 & done; wait"
			startChaos(t, t.TempDir(), onlyQuestion("isolated-holder")+" -- sh -c '"+script+"'").wantExit(code, "work stops when its lease is lost")
		})
	}
}

// An error of CheckHeld that is only logged fails the audit, and also the command that the audit prints.
func TestChaosFindsLoggedUnlockedAccess(t *testing.T) {
	t.Parallel()
	dir := newService(t, map[string]string{"main.go": `package main
import ("context"; "errors"; "log"; "time"; "github.com/quorumlock/quorumlock/redlock")
func main() {
	ctx := context.Background()
	locker, _ := redlock.DialEnv(redlock.Config{MaxWait: 2 * time.Second})
	defer locker.Close()
	for range 40 {
		err := locker.Do(ctx, "orders", func(context.Context, *redlock.Lease) error { time.Sleep(50 * time.Millisecond); return nil })
		if errors.Is(err, redlock.ErrNoQuorum) {
			log.Print(redlock.CheckHeld(ctx, "orders"))
			return
		}
	}
}`})
	buildService(t, dir)

	r := startChaos(t, dir, "redlock chaos audit --nodes embedded:1 --json --skip stale-holder -- ./service")
	var result audit.Report
	if err := json.Unmarshal([]byte(r.await(`{"verdict"`)), &result); err != nil || len(result.Answers) != len(audit.Questions) {
		t.Fatalf("got %v for:\n%s", err, r.seen)
	}
	r.wantExit(exitFail, "failed under kill-majority.")
	startChaos(t, dir, result.Answers[1].Command).wantExit(exitFail, "FAIL The service tried to access its data without holding the lock.")
}

// An error of CheckHeld needs no fault to fail a run. The manual's flag excuses it in and outside an audit, and
// every command that repeats such a run keeps the flag.
func TestChaosSkipsUnlockedAccess(t *testing.T) {
	t.Parallel()
	const unlocked = `redlock: check held "<k>": the context has no lease`
	skip := fromManual(t, "`ErrUnlocked` from .* pass `(--skip .*?)`")[0]
	dir := writeFiles(t, map[string]string{"check.sh": "#!/bin/sh\necho >>runs\necho 'ERROR " + unlocked + "'\nredlock run k -- sleep 3\n"})
	wantOnPage := func(page, text string) {
		t.Helper()
		if got := readPage(t, dir+"/latest/"+page); !strings.Contains(got, html.EscapeString(text)) || strings.Contains(got, "<k>") {
			t.Errorf("got no %q, or an unescaped key, in %s:\n%s", text, page, got)
		}
	}

	for _, preset := range []string{"kill-minority", "audit"} {
		r := startChaos(t, dir, "redlock chaos "+preset+" --nodes embedded:3 -- ./check.sh")
		r.wantExit(exitFail, "this ErrUnlocked: "+unlocked)
		r.wantExit(exitFail, "pass "+skip)
		wantOnPage("index.html", unlocked)
		wantOnPage("index.html", "pass "+skip)
	}
	if runs := len(read(t, dir+"/runs")); runs != 2 {
		t.Errorf("the command ran %d times, want once for the run and once for the audit", runs)
	}

	const ignored = "was ignored (--skip unlocked-access)"
	r := startChaos(t, dir, "redlock chaos audit --nodes embedded:3 --json --skip kill-majority,isolated-holder,stale-holder "+skip+" -- ./check.sh")
	var result audit.Report
	if err := json.Unmarshal([]byte(r.await(`{"verdict"`)), &result); err != nil || !strings.Contains(result.Command, skip) {
		t.Fatalf("got %v for:\n%s", err, r.seen)
	}
	r.wantExit(exitPass, ignored)
	wantOnPage("index.html", ignored)
	wantOnPage("kill-minority/index.html", ignored)

	r = startChaos(t, dir, result.Answers[0].Command)
	r.wantExit(exitPass, ignored)
	if _, rerun, _ := strings.Cut(r.seen, "\nrerun"); !strings.Contains(rerun, skip) {
		t.Errorf("got no %s in the line that repeats the run:\n%s", skip, r.seen)
	}
}
