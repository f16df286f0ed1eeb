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
	n := narrator{run: c, takenOver: map[*strike]bool{}, overlapped: map[string]bool{}, suspected: map[string]bool{}}
	for {
		running := timing.Sleep(ctx, 250*time.Millisecond)
		n.announceTakeovers()
		n.announceStaleHolders()
		if !running {
			return
		}
		n.hintForgottenUnlocks()
	}
}

// A narrator remembers what has been announced, so that nothing is announced twice.
type narrator struct {
	*run
	takenOver  map[*strike]bool
	overlapped map[string]bool // by kind of key
	suspected  map[string]bool // by kind of key
}

func (n narrator) announceTakeovers() {
	n.mu.Lock()
	strikes := slices.Clone(n.strikes)
	n.mu.Unlock()

	for _, s := range strikes {
		if h := n.tap.Follow(s.hold); !n.takenOver[s] && !h.TakenOver.IsZero() {
			n.takenOver[s] = true
			n.Announce(chaos.Event{At: h.TakenOver.Sub(n.Start), Text: "another client acquired " + chaos.Quote(h.Key)})
		}
	}
}

func (n narrator) announceStaleHolders() {
	for _, k := range n.tap.Kinds() {
		if k.Overlaps > 0 && !n.overlapped[k.Pattern] {
			n.overlapped[k.Pattern] = true
			n.Say("%s has had its first stale holder", chaos.Quote(k.Pattern))
		}
	}
}

func (n narrator) hintForgottenUnlocks() {
	for _, f := range n.forgotten() {
		if f.Held >= suspiciousHold && !n.suspected[f.Kind] {
			n.suspected[f.Kind] = true
			n.Hint("%s", f)
		}
	}
}
