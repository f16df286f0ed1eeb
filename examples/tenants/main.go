// Tenants is a complete service built on redlock.Spreader. See docs/spread.md for a walkthrough.
// Any instance accepts requests for any tenant, but only the tenant's owner writes to its journal.
// To try it, start the nodes with "make up", and then run:
//
//	export REDLOCK_ADDRS=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103,127.0.0.1:7104,127.0.0.1:7105
//	mkdir journals; printf 'ada\nbob\n' >tenants.txt
//	go run ./examples/tenants -addr 127.0.0.1:8001
//	curl -X POST 127.0.0.1:8001/tenants/ada/orders
package main

import (
	"context"
	"errors"
	"flag"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/otelredlock"
)

// drainTime is how long an instance keeps serving HTTP after handing off its last tenant. The delay
// lets the load balancer notice that the instance is not ready, and lets forwarded requests arrive.
const drainTime = 2 * time.Second

func main() {
	if err := run(os.Args[1:]); err != nil {
		slog.Error("tenants: " + err.Error())
		os.Exit(1)
	}
}

func run(args []string) error {
	var db database
	flags := flag.NewFlagSet("tenants", flag.ExitOnError)
	addr := flags.String("addr", "127.0.0.1:8001", "`HOST:PORT` to listen on; must be reachable from the other instances")
	flags.StringVar(&db.list, "tenants", "tenants.txt", "`FILE` containing the tenant names")
	flags.StringVar(&db.dir, "journals", "journals", "`DIR` for the journals, shared by all instances")
	maxTenants := flags.Int("max-tenants", 0, "maximum number of tenants on this instance (0 means no limit)")
	ttl := flags.Duration("ttl", redlock.DefaultTTL, "time until other instances take over if this one dies")
	_ = flags.Parse(args) // exits on error

	// Listen first, so that an instance that cannot accept requests never takes tenants.
	listener, err := net.Listen("tcp", *addr)
	if err != nil {
		return err
	}

	observer, metrics, err := newMetrics()
	if err != nil {
		return err
	}
	// Use the address as the name, so that other instances can read it from a HeldError.
	locker, err := redlock.DialEnv(redlock.Config{Name: listener.Addr().String(), TTL: *ttl, Observer: observer})
	if err != nil {
		return err
	}
	defer locker.Close()

	s, err := newService(locker, db, *maxTenants)
	if err != nil {
		return err
	}
	mux := s.routes()
	mux.Handle("GET /metrics", metrics)
	return serveUntilSignal(listener, mux, s.spreader)
}

// serveUntilSignal serves requests and tenants. On SIGINT or SIGTERM, it hands off the tenants and shuts down.
func serveUntilSignal(listener net.Listener, handler http.Handler, spreader *redlock.Spreader) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop) // a second signal terminates the process immediately

	server := &http.Server{Handler: handler, ReadHeaderTimeout: 10 * time.Second}
	served := make(chan error, 1)
	go func() {
		served <- server.Serve(listener)
		stop()
	}()

	// Stop the HTTP server last, because each tenant is served here until another instance takes over.
	err := spreader.Run(ctx)
	time.Sleep(drainTime)

	closing, cancel := context.WithTimeout(context.Background(), 2*requestTimeout)
	defer cancel()
	err = errors.Join(err, server.Shutdown(closing))
	if failed := <-served; !errors.Is(failed, http.ErrServerClosed) {
		return errors.Join(err, failed)
	}
	return err
}

// newMetrics returns a locker observer and a handler that exposes its metrics to Prometheus.
func newMetrics(options ...otelredlock.Option) (*redlock.Observer, http.Handler, error) {
	registry := prometheus.NewRegistry()
	reader, err := exporter.New(exporter.WithRegisterer(registry))
	if err != nil {
		return nil, nil, err
	}

	provider := metric.NewMeterProvider(metric.WithReader(reader))
	observer := otelredlock.Observer(append(options, otelredlock.WithMeterProvider(provider))...)
	return observer, promhttp.HandlerFor(registry, promhttp.HandlerOpts{}), nil
}
