package protocol

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/testutil/scenario"
	"github.com/quorumlock/quorumlock/quorum"
)

// A machine is the state machine under test. It handles an event and returns its output lines.
type machine interface{ handle(e *event) []string }

// runScenarios runs the files in a directory of testdata; see package scenario.
func runScenarios(t *testing.T, dir string, newMachine func() machine) {
	scenario.Run(t, dir, func(t *testing.T) scenario.Machine {
		m, now := newMachine(), new(scenarioClock)
		return func(line *scenario.Event) []string {
			now.elapsed = line.At
			e := parseEvent(t, line, now)
			output := m.handle(e)
			if len(e.options) > 0 {
				e.fatalf("unknown options %v", e.options)
			}
			line.At = now.elapsed
			return output
		}
	})
}

// scenarioClock is the time since a scenario began.
type scenarioClock struct {
	elapsed   time.Duration
	suspended time.Duration // counted by the wall clock only
}

// instantAt converts a scenario time. It adds an hour, because the zero Instant means "unknown".
func instantAt(d time.Duration) clock.Instant { return clock.At(time.Hour+d, time.Hour+d) }

func (c *scenarioClock) now() clock.Instant {
	return clock.At(time.Hour+c.elapsed, time.Hour+c.elapsed+c.suspended)
}

// event is one unindented line of a scenario.
type event struct {
	*scenarioClock
	t       *testing.T
	where   string
	name    string
	args    []string
	options map[string]string // reading an option removes it, so that typos are reported
}

func parseEvent(t *testing.T, line *scenario.Event, now *scenarioClock) *event {
	e := &event{scenarioClock: now, t: t, where: line.Where, name: line.Words[0], options: map[string]string{}}
	for _, word := range line.Words[1:] {
		if name, value, ok := strings.Cut(word, "="); ok {
			e.options[name] = value
		} else {
			e.args = append(e.args, word)
		}
	}
	return e
}

func (e *event) fatalf(format string, args ...any) {
	e.t.Fatalf("%s: %s", e.where, fmt.Sprintf(format, args...))
}

// parse converts a word of an event, or fails the test.
func parse[T any](e *event, word string, convert func(string) (T, error)) T {
	v, err := convert(word)
	if err != nil {
		e.fatalf("%v", err)
	}
	return v
}

// option returns the value of an option, or fallback if the event does not have it.
func option[T any](e *event, name string, fallback T, convert func(string) (T, error)) T {
	word, ok := e.options[name]
	if !ok {
		return fallback
	}
	delete(e.options, name)
	return parse(e, word, convert)
}

func (e *event) duration(name string, fallback time.Duration) time.Duration {
	return option(e, name, fallback, time.ParseDuration)
}

func (e *event) number(name string, fallback int) int { return option(e, name, fallback, strconv.Atoi) }

func (e *event) boolean(name string, fallback bool) bool {
	return option(e, name, fallback, strconv.ParseBool)
}

func (e *event) fraction(name string) float64 {
	return option(e, name, 0, func(s string) (float64, error) { return strconv.ParseFloat(s, 64) })
}

// nodes reads a set with one digit per node, such as 012.
func (e *event) nodes(name string, fallback quorum.Set) quorum.Set {
	return option(e, name, fallback, parseNodes)
}

func parseNodes(digits string) (nodes quorum.Set, err error) {
	for _, digit := range digits {
		if digit < '0' || digit > '9' {
			return 0, fmt.Errorf("invalid set of nodes %q", digits)
		}
		nodes = nodes.With(int(digit - '0'))
	}
	return nodes, nil
}

// oneOf returns a converter that looks a word up in choices.
func oneOf[T any](choices map[string]T) func(string) (T, error) {
	return func(word string) (T, error) {
		v, ok := choices[word]
		if !ok {
			return v, fmt.Errorf("unknown word %q", word)
		}
		return v, nil
	}
}
