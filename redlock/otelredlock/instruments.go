package otelredlock

import (
	"errors"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/metric"
)

// instruments holds the metric instruments, which are documented in the package comment.
type instruments struct {
	lock     metric.Float64Histogram
	rounds   metric.Int64Histogram
	queue    metric.Int64UpDownCounter
	stalled  metric.Int64Counter
	blocked  metric.Int64UpDownCounter
	hold     metric.Float64Histogram
	held     metric.Int64UpDownCounter
	extends  metric.Int64Counter
	lost     metric.Int64Counter
	overruns metric.Int64Counter
	answer   metric.Float64Histogram

	// Spread metrics.
	members     metric.Int64Gauge
	listed      metric.Int64Gauge
	owned       metric.Int64Gauge
	failing     metric.Int64Gauge
	unowned     metric.Int64Gauge
	stuck       metric.Int64Gauge
	listFailing metric.Int64Gauge
	moves       metric.Int64Counter
}

// Upper bounds of the histogram buckets, in seconds, or in rounds for tries.
var (
	latencies = []float64{.00025, .0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60}
	answers   = []float64{.0001, .00025, .0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1}
	holds     = []float64{.001, .01, .05, .1, .5, 1, 5, 10, 30, 60, 300, 1800, 7200}
	tries     = []float64{0, 1, 2, 3, 5, 8, 13, 21, 34}
)

// newInstruments creates the instruments. It passes any errors to OpenTelemetry's handler, because
// a service must not fail on account of its metrics.
func newInstruments(meter metric.Meter) instruments {
	var i instruments
	var errs [19]error
	i.lock, errs[0] = meter.Float64Histogram("redlock.lock.duration", metric.WithUnit("s"), metric.WithExplicitBucketBoundaries(latencies...),
		metric.WithDescription("Duration of locking calls, whether they succeeded or failed."))
	i.rounds, errs[1] = meter.Int64Histogram("redlock.lock.rounds", metric.WithUnit("{round}"), metric.WithExplicitBucketBoundaries(tries...),
		metric.WithDescription("Number of rounds needed to acquire a lease; 0 for a handoff within the process."))
	i.queue, errs[2] = meter.Int64UpDownCounter("redlock.queue.depth", metric.WithUnit("{call}"),
		metric.WithDescription("Number of calls waiting for a lock."))
	i.stalled, errs[3] = meter.Int64Counter("redlock.lock.stalled", metric.WithUnit("{call}"),
		metric.WithDescription("Number of calls that waited a long time for another holder or for a majority. A call is counted again when the reason changes."))
	i.hold, errs[4] = meter.Float64Histogram("redlock.lease.hold", metric.WithUnit("s"), metric.WithExplicitBucketBoundaries(holds...),
		metric.WithDescription("How long leases were held."))
	i.held, errs[5] = meter.Int64UpDownCounter("redlock.lease.held", metric.WithUnit("{lease}"),
		metric.WithDescription("Number of leases currently held."))
	i.extends, errs[6] = meter.Int64Counter("redlock.lease.extends", metric.WithUnit("{extend}"),
		metric.WithDescription("Number of lease renewals."))
	i.lost, errs[7] = meter.Int64Counter("redlock.lease.lost", metric.WithUnit("{lease}"),
		metric.WithDescription("Number of leases lost before their holder unlocked them."))
	i.answer, errs[8] = meter.Float64Histogram("redlock.node.answer.duration", metric.WithUnit("s"), metric.WithExplicitBucketBoundaries(answers...),
		metric.WithDescription("Node response time."))
	i.members, errs[9] = meter.Int64Gauge("redlock.spread.members", metric.WithUnit("{process}"),
		metric.WithDescription("Number of processes sharing the keys under a prefix; 0 while unknown."))
	i.listed, errs[10] = meter.Int64Gauge("redlock.spread.listed", metric.WithUnit("{key}"),
		metric.WithDescription("Number of keys in this process's list."))
	i.owned, errs[11] = meter.Int64Gauge("redlock.spread.owned", metric.WithUnit("{key}"),
		metric.WithDescription("Number of keys that this process holds."))
	i.failing, errs[12] = meter.Int64Gauge("redlock.spread.failing", metric.WithUnit("{key}"),
		metric.WithDescription("Number of keys that fail repeatedly in this process."))
	i.unowned, errs[13] = meter.Int64Gauge("redlock.spread.unowned", metric.WithUnit("{key}"),
		metric.WithDescription("Number of listed keys without an owner, as seen by this process."))
	i.moves, errs[14] = meter.Int64Counter("redlock.spread.moves", metric.WithUnit("{key}"),
		metric.WithDescription("Number of keys that this process has acquired, handed off or lost."))
	i.stuck, errs[15] = meter.Int64Gauge("redlock.spread.stuck", metric.WithUnit("{key}"),
		metric.WithDescription("Number of keys that this process still holds more than a TTL after their work was told to stop."))
	i.listFailing, errs[16] = meter.Int64Gauge("redlock.spread.list_failing", metric.WithUnit("{list}"),
		metric.WithDescription("1 while listing the keys is failing or has not completed yet; otherwise 0."))
	i.blocked, errs[17] = meter.Int64UpDownCounter("redlock.lock.blocked", metric.WithUnit("{call}"),
		metric.WithDescription("Number of calls waiting for a majority of the nodes."))
	i.overruns, errs[18] = meter.Int64Counter("redlock.lease.overruns", metric.WithUnit("{call}"),
		metric.WithDescription("Number of functions that returned after another client could have acquired their key."))
	if err := errors.Join(errs[:]...); err != nil {
		otel.Handle(err)
	}
	return i
}
