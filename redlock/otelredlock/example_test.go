package otelredlock_test

import (
	"context"
	"fmt"
	"log"
	"strings"
	"time"

	"github.com/alicebob/miniredis/v2"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/otelredlock"
)

// Record a span for every locking call. Without options, Observer uses the global providers.
func ExampleObserver() {
	server, err := miniredis.Run()
	if err != nil {
		log.Fatal(err)
	}
	defer server.Close()
	spans := tracetest.NewSpanRecorder()
	provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))

	locker, err := redlock.Dial([]string{server.Addr()}, redlock.Config{
		Observer:    otelredlock.Observer(otelredlock.WithTracerProvider(provider)),
		NodeTimeout: time.Minute, // tolerate slow test machines
	})
	if err != nil {
		log.Fatal(err)
	}
	defer locker.Close()

	ctx := context.Background()
	if err := locker.SkipRestartWait(ctx); err != nil { // only because this server is a throwaway
		log.Fatal(err)
	}

	if _, err := locker.TryLock(ctx, "orders/42"); err != nil {
		log.Fatal(err)
	}
	fmt.Println("spans:", len(spans.Ended()))
	// Output: spans: 1
}

// Report the metrics of calls and leases separately for each kind of lock.
func ExampleWithKeyClass() {
	var cfg redlock.Config
	cfg.Observer = otelredlock.Observer(otelredlock.WithKeyClass(func(key string) string {
		for _, class := range []string{"orders", "invoices", "user"} { // your keys' prefixes
			if strings.HasPrefix(key, class) {
				return class
			}
		}
		return ""
	}))

	locker, err := redlock.DialEnv(cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer locker.Close()
}
