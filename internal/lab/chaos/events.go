package chaos

import (
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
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
