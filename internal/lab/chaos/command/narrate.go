package command

import (
	"context"
	"slices"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file turns what the tap observes into events.

// suspiciousHold is how long a key must have been held before a running command is suspected of a
// forgotten Unlock. Such a command may never exit, so the verdict could come too late.
const suspiciousHold = 10 * time.Second

// narrate announces takeovers, the first stale holder of each kind of key, and suspicious holds. It looks
// once more when ctx is done.
func (c *run) narrate(ctx context.Context) {
	takenOver, overlapped, suspected := map[*strike]bool{}, map[string]bool{}, map[string]bool{}
	for running := true; running; {
		running = timing.Sleep(ctx, 250*time.Millisecond)
		c.mu.Lock()
		strikes := slices.Clone(c.strikes)
		c.mu.Unlock()
		for _, s := range strikes {
			if h := c.tap.Follow(s.hold); !takenOver[s] && !h.TakenOver.IsZero() {
				takenOver[s] = true
				c.Announce(chaos.Event{At: h.TakenOver.Sub(c.Start), Text: "another client acquired " + chaos.Quote(h.Key)})
			}
		}
		for _, k := range c.tap.Kinds() {
			if k.Overlaps > 0 && !overlapped[k.Pattern] {
				overlapped[k.Pattern] = true
				c.Say("%s has had its first stale holder", chaos.Quote(k.Pattern))
			}
		}
		for _, f := range c.forgotten() {
			if running && f.Held >= suspiciousHold && !suspected[f.Kind] {
				suspected[f.Kind] = true
				c.Hint("%s", f)
			}
		}
	}
}
