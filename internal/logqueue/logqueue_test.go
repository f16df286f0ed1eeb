package logqueue

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// Lines stay in order. Add does not block even if the output does, and a notice counts the dropped
// lines. A drained queue resumes with the next line.
func TestBlockedOutput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got []int
		unblock := make(chan struct{})
		write := func(line int) {
			<-unblock
			got = append(got, line)
		}
		q := New(2, write, func(dropped int) int { return -dropped })
		for line := range 6 {
			q.Add(line)
			synctest.Wait()
		}
		if q.Flush() {
			t.Error("Flush says that all is written while the output blocks")
		}
		close(unblock)
		q.Flush()
		q.Add(6)
		if want := []int{0, 1, 2, -3, 6}; !q.Flush() || !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	})
}

// A line that is kept follows the notice for earlier ones, and does not lift the limit. Wait outlasts Flush.
func TestKeep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got []int
		write := func(line int) {
			time.Sleep(time.Minute)
			got = append(got, line)
		}
		q := New(1, write, func(dropped int) int { return -dropped })
		for line := range 4 {
			q.Add(line)
			synctest.Wait()
		}
		q.Keep(4)
		q.Add(5)
		if want := []int{0, 1, -2, 4, -1}; !q.Wait(t.Context()) || !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	})
}
