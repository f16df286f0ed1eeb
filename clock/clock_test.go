package clock_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/clock"
)

const sec = time.Second

// Sub uses whichever clock reports more elapsed time, so a suspend is counted and a backward step is
// not.
func TestSubTakesTheLargerReading(t *testing.T) {
	start := clock.At(10*sec, 1000*sec)
	for _, c := range []struct {
		name string
		now  clock.Instant
		want time.Duration
		jump time.Duration
	}{
		{"no time went by", clock.At(10*sec, 1000*sec), 0, 0},
		{"both clocks ran", clock.At(13*sec, 1003*sec), 3 * sec, 0},
		{"suspended: the monotonic clock stood still", clock.At(10*sec, 1600*sec), 600 * sec, 600 * sec},
		{"the wall clock was set back by an hour", clock.At(13*sec, 1003*sec-time.Hour), 3 * sec, time.Hour},
		{"the wall clock was set forward by an hour", clock.At(13*sec, 1003*sec+time.Hour), 3*sec + time.Hour, time.Hour},
		{"the wall clock was slewed", clock.At(13*sec, 1003*sec+1), 3*sec + 1, 1},
	} {
		if got := c.now.Sub(start); got != c.want {
			t.Errorf("%s: got %v want %v", c.name, got, c.want)
		}
		if got := c.now.Jump(start); got != c.jump {
			t.Errorf("%s: got a jump of %v want %v", c.name, got, c.jump)
		}
	}
}

// A window is the TTL minus 20% and 2 ms, measured from the start of the round, and is never negative.
func TestWindow(t *testing.T) {
	start := clock.At(5*sec, 5*sec)
	for _, c := range []struct {
		ttl, after, want time.Duration
	}{
		{10 * sec, 0, 7998 * time.Millisecond},
		{10 * sec, 7 * sec, 998 * time.Millisecond},
		{10 * sec, 8 * sec, 0},
		{10 * sec, time.Hour, 0},
		{10 * sec, -sec, 7998 * time.Millisecond}, // an earlier reading does not lengthen the window
		{2 * time.Millisecond, 0, 0},
		{0, 0, 0},
	} {
		w := clock.NewWindow(start, c.ttl)
		if got := w.Left(start.Add(c.after)); got != c.want {
			t.Errorf("TTL %v after %v: got %v want %v", c.ttl, c.after, got, c.want)
		}
	}
}

// In a testing/synctest bubble, Now follows the bubble's time, and its readings are still positive.
func TestNowFollowsTheBubble(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := clock.Now()
		if start.Mono() <= 0 {
			t.Errorf("got a reading of %v want a positive one", start.Mono())
		}
		time.Sleep(90 * sec)
		if got := clock.Now().Sub(start); got != 90*sec {
			t.Errorf("got %v want 1m30s", got)
		}
	})
}

// A ten-second lease is trusted for eight seconds, and has expired after a laptop is suspended for a
// minute.
func Example() {
	start := clock.At(0, 0)
	window := clock.NewWindow(start, 10*time.Second)
	fmt.Println(window.Left(start))
	fmt.Println(window.Left(start.Add(3 * time.Second)))
	fmt.Println(window.Left(clock.At(3*time.Second, 63*time.Second))) // suspended for a minute
	// Output:
	// 7.998s
	// 4.998s
	// 0s
}
