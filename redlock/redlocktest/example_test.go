package redlocktest_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// Two processes compete for a key while one of three nodes is down.
func Example() {
	t := &exampleT{} // In a real test, use the test's *testing.T.
	defer t.finish()

	nodes := redlocktest.Start(t, 3)
	cfg := redlock.Config{NodeTimeout: time.Minute, Logger: slog.New(slog.DiscardHandler)}
	first := nodes.Locker(cfg)
	second := nodes.Locker(cfg)
	nodes.Disconnect(0)

	ctx := context.Background()
	_, err := first.TryLock(ctx, "orders/42")
	fmt.Println("first:", err)
	_, err = second.TryLock(ctx, "orders/42")
	fmt.Println("second is refused:", errors.Is(err, redlock.ErrHeld))
	// Output:
	// first: <nil>
	// second is refused: true
}

// exampleT stands in for the *testing.T that an example lacks.
type exampleT struct {
	testing.TB
	cleanups []func()
}

func (*exampleT) Helper()            {}
func (*exampleT) Fatal(args ...any)  { panic(fmt.Sprint(args...)) }
func (t *exampleT) Cleanup(f func()) { t.cleanups = append(t.cleanups, f) }

func (t *exampleT) finish() {
	for _, f := range slices.Backward(t.cleanups) {
		f()
	}
}
