package bench

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Latency is a histogram whose buckets are 1% wide: bucket N counts latencies of about e^(N/100) µs.
// Its JSON form is a few percentiles in milliseconds.
type Latency map[int]int64

// MarshalJSON implements json.Marshaler.
func (l Latency) MarshalJSON() ([]byte, error) {
	const format = `{"p50_ms":%v,"p99_ms":%v,"p999_ms":%v,"max_ms":%v}`
	return fmt.Appendf(nil, format, l.at(50), l.at(99), l.at(99.9), l.at(100)), nil
}

func (l Latency) record(d time.Duration) { l.recordMany(d, 1) }

func (l Latency) recordMany(d time.Duration, count int64) {
	micros := float64(max(1, d.Microseconds()))
	bucket := int(math.Round(100 * math.Log(micros)))
	l[bucket] += count
}

func (l Latency) merge(more Latency) {
	for bucket, count := range more {
		l[bucket] += count
	}
}

// mergeCutOff adds the waiting times of calls that never completed. Such a time is only a lower bound: it
// can show that a call was slow, but not that it was fast. None therefore counts as less than l's median.
func (l Latency) mergeCutOff(waited Latency) {
	median := l.bucketAt(50)
	for bucket, count := range waited {
		l[max(bucket, median)] += count
	}
}

func (l Latency) count() (all int64) {
	for _, count := range l {
		all += count
	}
	return all
}

// at returns a percentile in milliseconds.
func (l Latency) at(percent float64) float64 {
	if len(l) == 0 {
		return 0
	}
	return math.Round(math.Exp(float64(l.bucketAt(percent))/100)) / 1000
}

func (l Latency) bucketAt(percent float64) int {
	left := percent / 100 * float64(l.count())
	for _, bucket := range slices.Sorted(maps.Keys(l)) {
		left -= float64(l[bucket])
		if left <= 0 {
			return bucket
		}
	}
	return 0
}

// percentiles returns the line of a [percentileChart]. It stops at p99.9, or earlier if there are
// too few samples.
func (l Latency) percentiles(name string) report.Line {
	const stepsPerDecade = 12
	line := report.Line{Name: name}
	for step := 0.0; step <= 3*stepsPerDecade; step++ {
		if oneIn := math.Pow(10, step/stepsPerDecade); oneIn <= float64(l.count()) {
			line.Points = append(line.Points, report.Point{X: oneIn, Y: l.at(100 - 100/oneIn)})
		}
	}
	return line
}

// percentileChart draws latency by percentile. Its X is N for the latency that one call in N
// exceeds, so that a logarithmic axis stretches the tail.
func percentileChart(lines []report.Line) *report.Chart {
	percentile := func(oneIn float64) string {
		if oneIn == 1 {
			return "min"
		}
		return fmt.Sprintf("p%.4g", 100-100/oneIn)
	}
	return &report.Chart{
		About: "latency by percentile",
		X:     report.Axis{Name: "percentile", Scale: report.Log, Format: percentile},
		Y:     latencyAxis,
		Lines: lines,
	}
}

// text formats a percentile for display.
func (l Latency) text(percent float64) string {
	if len(l) == 0 {
		return "-"
	}
	return short(l.at(percent))
}

func milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

// short formats a number of milliseconds.
func short(ms float64) string {
	return report.Short(time.Duration(math.Round(ms * float64(time.Millisecond))))
}
