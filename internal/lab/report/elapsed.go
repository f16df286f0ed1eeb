package report

import (
	"fmt"
	"strings"
	"time"
)

// Elapsed formats a time since the start of a run, to the millisecond and without the units that are zero:
// "2h", "1h 30m", "5h 20m 3.25s".
func Elapsed(d time.Duration) string {
	d = d.Round(time.Millisecond)
	var parts []string
	if hours := d / time.Hour; hours > 0 {
		parts = append(parts, fmt.Sprintf("%dh", hours))
	}
	if minutes := d % time.Hour / time.Minute; minutes > 0 {
		parts = append(parts, fmt.Sprintf("%dm", minutes))
	}
	if rest := d % time.Minute; rest > 0 || parts == nil {
		parts = append(parts, fmt.Sprintf("%gs", float64(rest.Milliseconds())/1000))
	}
	return strings.Join(parts, " ")
}

// ElapsedAxis returns an axis of seconds that is labeled in hours, minutes and seconds.
func ElapsedAxis(from, until time.Duration) Axis {
	return Axis{
		Name: "time since the start", Scale: Clock, Min: from.Seconds(), Max: until.Seconds(),
		Format: func(seconds float64) string { return Elapsed(Duration(seconds)) },
	}
}

// Duration converts a number of seconds.
func Duration(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

// ClockStep rounds d up to a step that divides a minute or an hour, or to whole hours.
func ClockStep(d time.Duration) time.Duration {
	for _, unit := range []time.Duration{time.Second, time.Minute} {
		for _, n := range []time.Duration{1, 2, 5, 10, 15, 30} {
			if n*unit >= d {
				return n * unit
			}
		}
	}
	return (d + time.Hour - 1).Truncate(time.Hour)
}

// logTime formats the time of a log line. Its units keep their width, so that the lines align.
func logTime(longRun bool, seconds float64) string {
	if !longRun {
		return fmt.Sprintf("%.2f s", seconds)
	}
	d := Duration(seconds).Round(10 * time.Millisecond)
	return fmt.Sprintf("%dh %02dm %05.2fs", d/time.Hour, d%time.Hour/time.Minute, (d % time.Minute).Seconds())
}
