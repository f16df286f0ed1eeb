package protocol

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/quorum"
)

var update = flag.Bool("update", false, "rewrite the expected output in testdata; review the diff")

// A machine is the state machine under test. It handles an event and returns its output lines.
type machine interface{ handle(e *event) []string }

// runScenarios runs the files in a directory of testdata. A file looks like this:
//
//	== name of a scenario, which starts with a new machine at time 0
//	# a comment that names the rule
//	3.6s event argument option=value
//		expected output, indented by a tab
//
// The time before an event is optional. An event with no indented lines must have no output.
func runScenarios(t *testing.T, dir string, newMachine func() machine) {
	paths, _ := filepath.Glob(filepath.Join("testdata", dir, "*.txt"))
	if len(paths) == 0 {
		t.Fatalf("no scenarios in testdata/%s", dir)
	}
	for _, path := range paths {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".txt"), func(t *testing.T) {
			runFile(t, path, newMachine)
		})
	}
}

func runFile(t *testing.T, path string, newMachine func() machine) {
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(strings.ReplaceAll(string(data), "\r\n", "\n"), "\n")
	var rewritten []string
	m, now := newMachine(), new(scenarioClock)
	for i := 0; i < len(lines); i++ {
		line := lines[i]
		rewritten = append(rewritten, line)
		if strings.HasPrefix(line, "== ") {
			m, now = newMachine(), new(scenarioClock)
			continue
		}
		if strings.TrimSpace(line) == "" || strings.HasPrefix(line, "#") {
			continue
		}
		e := parseEvent(t, fmt.Sprintf("%s:%d", path, i+1), line, now)
		got := m.handle(e)
		if len(e.options) > 0 {
			e.fatalf("unknown options %v", e.options)
		}
		var want []string
		for ; i+1 < len(lines) && strings.HasPrefix(lines[i+1], "\t"); i++ {
			want = append(want, lines[i+1][1:])
		}
		if !*update && !slices.Equal(got, want) {
			t.Errorf("%s: %s\n got %q\nwant %q", e.where, line, got, want)
		}
		for _, output := range got {
			rewritten = append(rewritten, "\t"+output)
		}
	}
	if *update {
		if err := os.WriteFile(path, []byte(strings.Join(rewritten, "\n")), 0o644); err != nil {
			t.Fatal(err)
		}
	}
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

func parseEvent(t *testing.T, where, line string, now *scenarioClock) *event {
	e := &event{scenarioClock: now, t: t, where: where, options: map[string]string{}}
	words := strings.Fields(line)
	if at, err := time.ParseDuration(words[0]); err == nil && len(words) > 1 {
		if at < now.elapsed {
			e.fatalf("the time is already %v", now.elapsed)
		}
		now.elapsed, words = at, words[1:]
	}
	e.name = words[0]
	for _, word := range words[1:] {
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
