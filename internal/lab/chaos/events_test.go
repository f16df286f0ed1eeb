package chaos

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyLongStepsShowProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got []string
		r := NewRun(Config{Notify: func(e Event) { got = append(got, e.Text) }})
		r.WithProgress("short", func(func(done, total int)) { time.Sleep(time.Second) })
		r.WithProgress("long", func(progress func(done, total int)) {
			time.Sleep(progressInterval + time.Second)
			progress(1, 4)
			time.Sleep(progressInterval)
		})

		if want := []string{"long", "long: 25%"}; !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}
