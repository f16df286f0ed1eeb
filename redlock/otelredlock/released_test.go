package otelredlock_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/otelredlock"
)

// releasedFile lists the metrics and spans that dashboards and alerts rely on.
const releasedFile = "testdata/released.list"

var updateReleased = flag.Bool("released", false, "write "+releasedFile+", for a release")

// Dashboards and alerts for the released version find every metric, span and attribute.
func TestReleasedNames(t *testing.T) {
	metrics, spans := metric.NewManualReader(), tracetest.NewSpanRecorder()
	o := otelredlock.Observer(otelredlock.WithKeys(), otelredlock.WithMeterProvider(metric.NewMeterProvider(metric.WithReader(metrics))),
		otelredlock.WithTracerProvider(trace.NewTracerProvider(trace.WithSpanProcessor(spans))))
	for _, try := range []bool{false, true} {
		for _, err := range []error{nil, context.Canceled, redlock.ErrHeld, redlock.ErrNoQuorum, redlock.ErrExpired, redlock.ErrLost, redlock.ErrClosed} {
			began := redlock.Began{Key: "k", Try: try, TTL: time.Second, Nodes: 3, Need: 2}
			ctx := o.Began(t.Context(), began)
			if err != nil {
				o.Waiting(ctx, redlock.Waiting{Key: "k", Err: err})
			}
			o.Locked(ctx, redlock.Locked{Began: began, Rounds: 1, Err: err})
		}
	}
	for _, answer := range []redlock.Answer{{Done: true}, {Err: errors.New("down")}, {}} {
		answer.Op, answer.Addr = "grant", "a:1"
		o.Answered(t.Context(), answer)
	}
	o.Extended(t.Context(), redlock.Extended{})
	o.Extended(t.Context(), redlock.Extended{Err: redlock.ErrNoQuorum})
	for _, ended := range []redlock.Ended{{Err: redlock.ErrUnlocked}, {Err: redlock.ErrLost}, {Handoff: true}} {
		o.Ended(t.Context(), ended)
	}

	have := map[string]bool{}
	list := func(name string, set []attribute.KeyValue) {
		have[name] = true
		for _, kv := range set {
			value := kv.Value.String()
			if kv.Key == "redlock.error" { // a human-readable message
				value = "…"
			}
			have[fmt.Sprintf("%s, %s=%s", name, kv.Key, value)] = true
		}
	}
	var all metricdata.ResourceMetrics
	if err := metrics.Collect(t.Context(), &all); err != nil {
		t.Fatal(err)
	}
	for _, m := range all.ScopeMetrics[0].Metrics {
		name := fmt.Sprintf("%s in %s, a %T", m.Name, m.Unit, m.Data)
		eachPoint(m, func(set attribute.Set, _ int64) { list(name, set.ToSlice()) })
	}
	for _, s := range spans.Ended() {
		list("span "+s.Name(), s.Attributes())
		for _, e := range s.Events() {
			list("span "+s.Name()+", event "+e.Name, e.Attributes)
		}
	}
	if *updateReleased {
		text := strings.Join(slices.Sorted(maps.Keys(have)), "\n") + "\n"
		if err := os.WriteFile(releasedFile, []byte(text), 0o666); err != nil {
			t.Fatal(err)
		}
	}
	released, err := os.ReadFile(releasedFile)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(released)) {
		if line = strings.TrimSuffix(line, "\n"); !have[line] {
			t.Errorf("it is gone: %s", line)
		}
	}
}
