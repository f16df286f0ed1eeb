package parallel

import (
	"testing"
	"testing/synctest"
	"time"
)

// Wait also waits for goroutines that start while it is waiting, and the group works afterwards.
func TestGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g Group
		for range 2 {
			began := time.Now()
			g.Go(func() { time.Sleep(2 * time.Second) })
			time.AfterFunc(time.Second, func() { g.Go(func() { time.Sleep(2 * time.Second) }) })
			g.Wait()
			if time.Since(began) != 3*time.Second {
				t.Errorf("Wait returned after %v, want 3s", time.Since(began))
			}
		}
	})
}
