package chaos

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file keeps the record of a run's events. The terminal, the JSON and the page all show this record.

// Event is something that happens in a run. At most one of its pointers is set.
type Event struct {
	At      time.Duration    `json:"at"` // when it happened, which may be before it is announced
	Text    string           `json:"text,omitempty"`
	Hint    bool             `json:"hint,omitempty"` // Text is advice, or explains a delay
	Fault   *history.Fault   `json:"fault,omitempty"`
	Over    bool             `json:"over,omitempty"` // Fault has ended, rather than begun
	Attempt *history.Attempt `json:"attempt,omitempty"`
	Sample  *Sample          `json:"sample,omitempty"`
	Output  *Line            `json:"output,omitempty"` // output of the user's command
}

// Line is a line of the command's output, including its newline. Long lines are split.
type Line struct {
	At     time.Duration `json:"at"`
	Stream string        `json:"stream"` // stdout or stderr
	Text   string        `json:"text"`
}

// Sample summarizes the time since the previous sample.
type Sample struct {
	Point
	Length time.Duration  `json:"length"`
	Nodes  []string       `json:"nodes"` // the state of each node
	Held   map[string]int `json:"held"`  // maps each shared key to a client that holds it
}

// Say announces a line of text.
func (r *Run) Say(format string, args ...any) {
	r.Announce(Event{At: r.Now(), Text: fmt.Sprintf(format, args...)})
}

// Hint is like Say, for something that the user must see even if other events are hidden.
func (r *Run) Hint(format string, args ...any) {
	r.Announce(Event{At: r.Now(), Text: fmt.Sprintf(format, args...), Hint: true})
}

// progressInterval is how often a long step says that it is still in progress.
const progressInterval = 3 * time.Second

// WithProgress calls work, and gives a hint about it every few seconds until it returns. work may report how much of
// it is done.
func (r *Run) WithProgress(step string, work func(progress func(done, total int))) {
	var percent atomic.Int64
	var hints sync.WaitGroup
	defer hints.Wait()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()

	hints.Go(func() {
		for timing.Sleep(ctx, progressInterval) {
			if p := percent.Load(); p > 0 {
				r.Hint("%s: %d%%", step, p)
			} else {
				r.Hint("%s", step)
			}
		}
	})
	work(func(done, total int) { percent.Store(100 * int64(done) / int64(total)) })
}

// Announce passes an event to Notify. If it has a text, the report includes it too.
func (r *Run) Announce(e Event) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.announce(e)
}

// announce is like Announce, but mu must be held.
func (r *Run) announce(e Event) {
	if e.Text != "" {
		r.events = append(r.events, e)
	}
	r.Notify(e)
}
