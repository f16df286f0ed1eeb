package main

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/chaos/command"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// everyLock is a correct service whose three instances use the kinds of locks that its arguments name. It prints
// every error, but with PATIENT set, its workers outwait any outage and it discards the library's log.
const everyLock = `package main
import ("context"; "errors"; "fmt"; "log"; "log/slog"; "os"; "slices"; "sync"; "time"; "github.com/quorumlock/quorumlock/redlock")
func main() {
	cfg := redlock.Config{MaxWait: 3 * time.Second}
	if os.Getenv("PATIENT") != "" {
		cfg = redlock.Config{MaxWait: time.Hour, Logger: slog.New(slog.DiscardHandler)}
	}
	length, _ := time.ParseDuration(os.Args[1])
	running, stop := context.WithTimeout(context.Background(), length)
	defer stop()
	ctx := context.Background()
	work := func(ctx context.Context, d time.Duration) error {
		select { case <-ctx.Done(): case <-time.After(d): }
		return nil
	}
	do := func(ctx context.Context, _ *redlock.Lease) error { return work(ctx, 20*time.Millisecond) }
	hold := func(lease *redlock.Lease, err error) error {
		if err != nil {
			return err
		}
		return lease.Do(ctx, do)
	}

	var all sync.WaitGroup
	for range 3 {
		l, err := redlock.DialEnv(cfg)
		if err != nil {
			log.Fatal(err)
		}
		defer l.Close()
		for name, operation := range map[string]func() error{
			"worker": func() error { return l.Do(ctx, "queues/1", do) },
			"reader": func() error { return l.RDo(ctx, "catalog", do) },
			"semaphore": func() error { return hold(l.Semaphore("pool", 2).Acquire(ctx)) },
			"set": func() error { return hold(l.LockAll(ctx, "accounts/1", "ledger/1")) },
			"nested": func() error {
				return l.Do(ctx, "carts/1", func(ctx context.Context, _ *redlock.Lease) error { return l.Do(ctx, "stock/1", do) })
			},
			"ticket": func() error {
				lease, err := l.Lock(ctx, "uploads/1")
				if err != nil {
					return err
				}
				ticket, err := lease.Detach(ctx)
				if err != nil {
					return err
				}
				return hold(l.Resume(ctx, ticket))
			},
			"job": func() error {
				due := time.Now().Truncate(time.Second).Add(time.Second)
				time.Sleep(time.Until(due))
				return l.Once(ctx, fmt.Sprint("invoices/", due.Unix()), 5*time.Second, func(context.Context) error { return nil })
			},
			"leader": func() error {
				l.Elect(running, "leader", func(ctx context.Context, _ uint64) error { return work(ctx, time.Hour) })
				return nil
			},
			"spread": func() error {
				list := func(context.Context) ([]string, error) { return []string{"1", "2", "3"}, nil }
				l.Spread(running, "tenants/", list, func(ctx context.Context, _ string) error { return work(ctx, time.Hour) })
				return nil
			},
		} {
			all.Go(func() {
				for slices.Contains(os.Args, name) && running.Err() == nil {
					if err := operation(); err != nil && !errors.Is(err, redlock.ErrHeld) {
						log.Print(err)
					}
					time.Sleep(50 * time.Millisecond)
				}
			})
		}
	}
	all.Wait()
}`

// A correct service that follows the manual has no blind spot, whichever locks it uses. One kind of key does not
// vouch for another.
func TestChaosBlindSpotsCanBeRemoved(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	needRedisServer(t)
	dir := newService(t, map[string]string{"main.go": everyLock})
	buildService(t, dir)

	// With every kind of lock, the service runs for 30 s, so that each has enough overlaps even if the machine stalls.
	const everything = "worker reader semaphore set nested ticket job leader spread"
	for name, c := range map[string]struct{ preset, env, args, want string }{
		"stale holders":         {"stale-holder", "", "30s " + everything, ""},
		"a stale leader":        {"stale-holder", "", "4s leader", ""},
		"an outage":             {"kill-majority", "", "30s " + everything, ""},
		"an outage of a leader": {"kill-majority", "", "30s leader", ""},
		"a patient worker":      {"kill-majority", "PATIENT=1", "30s worker job leader", `Not seen: ErrNoQuorum for "queues/*".`},
		"cuts":                  {"isolated-holder --key leader --key 'tenants/*'", "", "20s leader spread semaphore set", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := startChaos(t, t.TempDir(), "redlock chaos "+c.preset+" --json --nodes process:3 -- env "+c.env+" "+dir+"/service "+c.args)
			var result struct{ Tested command.Tested }
			if err := json.Unmarshal([]byte(r.await(`{"verdict"`)), &result); err != nil {
				t.Fatal(err)
			}
			r.wantExit(exitPass, "")

			got := strings.Join(result.Tested.BlindSpots, " ")
			if !strings.HasPrefix(got, c.want) || (got == "") != (c.want == "") || len(result.Tested.Forgotten) > 0 {
				t.Errorf("got %q and %v, want %q", got, result.Tested.Forgotten, c.want)
			}
		})
	}
}
