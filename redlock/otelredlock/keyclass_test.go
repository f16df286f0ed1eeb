package otelredlock_test

import (
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/otel/attribute"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/otelredlock"
)

func firstSegment(key string) string {
	class, _, _ := strings.Cut(key, "/")
	return class
}

func wholeKey(key string) string { return key }

// byClass returns each metric's values by class. It leaves out the series that have no class.
func (o *observed) byClass() map[string]map[string]int64 {
	values := make(map[string]map[string]int64)
	instruments, _ := o.collect()
	for _, m := range instruments {
		values[m.Name] = make(map[string]int64)
		eachPoint(m, func(set attribute.Set, value int64) {
			if class, ok := set.Value("redlock.key_class"); ok {
				values[m.Name][class.AsString()] += value
			}
		})
	}
	return values
}

// Every metric of calls and leases has the class, and a nested lock has its own.
func TestKeyClass(t *testing.T) {
	t.Run("Fenced", func(t *testing.T) { testKeyClass(t, redlock.Fenced) })
	t.Run("Plain", func(t *testing.T) { testKeyClass(t, redlock.Plain) })
}

func testKeyClass(t *testing.T, mode redlock.Mode) {
	observe(t, func(t *testing.T, o *observed) {
		o.cfg.Mode = mode
		l, other := o.Locker(o.cfg), o.Locker(o.cfg)
		_ = l.Do(t.Context(), "orders/1", func(ctx context.Context, _ *redlock.Lease) error {
			_ = l.Do(ctx, "invoices/1", func(context.Context, *redlock.Lease) error { return nil })
			time.Sleep(redlock.DefaultTTL / 10) // for one renewal
			o.expect(map[string]int64{"redlock.lease.held orders": 1, "redlock.lease.extends orders extended": 1})

			o.Disconnect(0, 1)
			go func() { _, _ = other.Lock(t.Context(), "mail/1") }()
			time.Sleep(time.Minute)
			o.expect(map[string]int64{"redlock.queue.depth mail": 1, "redlock.lock.blocked mail": 1})
			return nil
		})
		o.Heal()
		time.Sleep(time.Minute)

		o.expect(map[string]int64{
			"redlock.lock.duration orders lock locked":   1,
			"redlock.lock.duration invoices lock locked": 1,
			"redlock.lock.rounds orders":                 1,
			"redlock.lock.stalled mail no_quorum":        1,
			"redlock.lock.blocked mail":                  0,
			"redlock.queue.depth mail":                   0,
			"redlock.lease.held orders":                  0,
			"redlock.lease.hold orders lost":             1,
			"redlock.lease.hold invoices unlocked":       1,
			"redlock.lease.lost orders":                  1,
			"redlock.lease.overruns orders":              1,
			"redlock.lease.lost invoices":                0,
			"redlock.lease.overruns invoices":            0,
		})
		if got := o.byClass()["redlock.node.answer.duration"]; len(got) > 0 {
			t.Errorf("the nodes' replies have classes: %v", got)
		}
	}, otelredlock.WithKeyClass(firstSegment))
}

// A lease ends in the class in which it began, even if its key differs from the call's, as a semaphore's does.
func TestKeyClassOfEachKindOfLock(t *testing.T) {
	observe(t, func(t *testing.T, o *observed) {
		unlock := func(lease *redlock.Lease, err error) {
			if err != nil {
				t.Fatal(err)
			}
			_ = lease.Unlock(t.Context())
		}
		l := o.Locker(o.cfg)
		unlock(l.Semaphore("exports", 3).Acquire(t.Context()))
		unlock(l.LockAll(t.Context(), "b", "a"))
		unlock(l.RLock(t.Context(), "cache"))
		unlock(l.Lock(t.Context(), "binary\xff"))

		want := map[string]int64{"exports": 0, "a,b": 0, "cache": 0, "binary\uFFFD": 0}
		if got := o.byClass()["redlock.lease.held"]; !maps.Equal(got, want) {
			t.Errorf("got the held leases %v, want %v", got, want)
		}
	}, otelredlock.WithKeyClass(wholeKey))
}

// A function that returns the key itself creates a bounded number of series, and no call goes uncounted.
func TestKeyClassesAreBounded(t *testing.T) {
	observe(t, func(t *testing.T, o *observed) {
		const keys, limit = 300, 64
		l := o.Locker(o.cfg)
		for range 2 { // A class keeps its name after the limit has been reached.
			var calls sync.WaitGroup
			for i := range keys {
				calls.Go(func() { _ = o.lock(l, fmt.Sprint("orders/", i)).Unlock(t.Context()) })
			}
			calls.Wait()
		}

		for name, classes := range o.byClass() {
			if len(classes) > limit+1 {
				t.Errorf("%s has %d classes, want at most %d", name, len(classes), limit+1)
			}
		}
		o.expect(map[string]int64{"redlock.lease.hold other unlocked": 2 * (keys - limit), "redlock.lease.held other": 0})
	}, otelredlock.WithKeyClass(wholeKey))
}

func TestNoKeyClass(t *testing.T) {
	for name, options := range map[string][]otelredlock.Option{
		"no option":    nil,
		"nil function": {otelredlock.WithKeyClass(nil)},
		"empty class":  {otelredlock.WithKeyClass(func(string) string { return "" })},
	} {
		t.Run(name, func(t *testing.T) {
			observe(t, func(t *testing.T, o *observed) {
				_ = o.lock(o.Locker(o.cfg), "orders/1").Unlock(t.Context())

				o.expect(map[string]int64{"redlock.lease.hold unlocked": 1})
				for name, classes := range o.byClass() {
					if len(classes) > 0 {
						t.Errorf("%s has classes: %v", name, classes)
					}
				}
			}, options...)
		})
	}
}

// exampleOption returns the manual's example of WithKeyClass.
func exampleOption() otelredlock.Option {
	return otelredlock.WithKeyClass(func(key string) string {
		for _, class := range []string{"orders", "invoices", "user"} { // your keys' prefixes
			if strings.HasPrefix(key, class) {
				return class
			}
		}
		return ""
	})
}

// Whatever form the keys have, the manual's example turns no part of an ID into a class.
func TestExampleKeepsIDsOutOfClasses(t *testing.T) {
	function := regexp.MustCompile(`(?s)WithKeyClass\(func\(key string\) string \{\n.*?\n\t?\}\)`)
	codeIn := func(name string) []string { return strings.Fields(function.FindString(readDoc(t, name))) }
	tested := codeIn("../redlock/otelredlock/keyclass_test.go")
	for _, name := range []string{"monitoring/README.md", "../redlock/otelredlock/example_test.go"} {
		if got := codeIn(name); len(got) == 0 || !slices.Equal(got, tested) {
			t.Errorf("%s has the function %q, want %q", name, got, tested)
		}
	}

	observe(t, func(t *testing.T, o *observed) {
		l := o.Locker(o.cfg)
		for _, format := range []string{"user:%d@example.com", "user-%d", "%d@example.com/inbox", "%d:cart", "job.%d", "orders/%d"} {
			for i := range 3 {
				o.lock(l, fmt.Sprintf(format, i))
			}
		}

		want := map[string]int64{"user": 6, "orders": 3}
		if got := o.byClass()["redlock.lease.held"]; !maps.Equal(got, want) {
			t.Errorf("got the held leases %v, want %v", got, want)
		}
	}, exampleOption())
}
