package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
)

const (
	modulePrefix = "github.com/quorumlock/quorumlock/"
	retrySuffix  = ": trying again"
)

// testID names a test, or a whole package if Test is empty.
type testID struct{ Package, Test string }

func (id testID) String() string {
	return strings.TrimPrefix(id.Package, modulePrefix) + " " + id.Test
}

func compareIDs(a, b testID) int { return cmp.Compare(a.String(), b.String()) }

// event is one line of go test -json. See go doc test2json.
type event struct {
	testID
	Action, Output string
}

// report is an [io.Writer] that turns events back into text and remembers how each test went.
type report struct {
	out     io.Writer
	partial []byte // the input since the last newline

	running  map[testID][]string // the output of unfinished tests
	finished map[testID]bool     // passed or failed at least once
	failed   map[testID][]string
	retried  map[testID][]string // one reason per retry
	skipped  map[testID][]string // the reason for the last skip
}

func newReport(out io.Writer) *report {
	return &report{
		out: out, running: map[testID][]string{}, finished: map[testID]bool{},
		failed: map[testID][]string{}, retried: map[testID][]string{}, skipped: map[testID][]string{},
	}
}

func (r *report) Write(p []byte) (int, error) {
	r.partial = append(r.partial, p...)
	for {
		line, rest, complete := bytes.Cut(r.partial, []byte("\n"))
		if !complete {
			return len(p), nil
		}
		r.partial = rest
		var e event
		switch {
		case json.Unmarshal(line, &e) != nil || e.Action == "":
			fmt.Fprintf(r.out, "%s\n", line)
		case e.Test == "":
			r.onPackage(e)
		default:
			r.onTest(e)
		}
	}
}

func (r *report) onPackage(e event) {
	if e.Output != "PASS\n" {
		fmt.Fprint(r.out, e.Output)
	}
	if e.Action == "fail" {
		// A test that times out or crashes the process never gets an event of its own.
		r.printUnfinished(func(id testID) bool { return id.Package == e.Package })
	}
}

func (r *report) onTest(e event) {
	id := e.testID
	switch e.Action {
	case "output":
		if strings.HasPrefix(e.Output, "=== ") {
			return
		}
		r.running[id] = append(r.running[id], e.Output)
		if why, retries := strings.CutSuffix(strings.TrimSpace(e.Output), retrySuffix); retries {
			r.retried[id] = append(r.retried[id], why)
		}
		return
	case "pass":
		r.finished[id] = true
	case "fail":
		r.finished[id], r.failed[id] = true, nil
		fmt.Fprint(r.out, strings.Join(r.running[id], ""))
	case "skip":
		r.skipped[id] = lastMessage(r.running[id])
	default:
		return
	}
	delete(r.running, id)
}

// lastMessage returns the last line that a skipped test logged, if there is one.
func lastMessage(output []string) []string {
	for _, line := range slices.Backward(output) {
		if line = strings.TrimSpace(line); line != "" && !strings.HasPrefix(line, "--- SKIP") {
			return []string{line}
		}
	}
	return nil
}

func (r *report) printUnfinished(matches func(testID) bool) {
	for _, id := range slices.SortedFunc(maps.Keys(r.running), compareIDs) {
		if matches(id) {
			fmt.Fprintf(r.out, "--- UNFINISHED: %v\n%s", id, strings.Join(r.running[id], ""))
			delete(r.running, id)
		}
	}
}

// summarize prints any remaining output, and then the lists of tests.
func (r *report) summarize() {
	fmt.Fprintf(r.out, "%s", r.partial)
	r.printUnfinished(func(testID) bool { return true })
	maps.DeleteFunc(r.skipped, func(id testID, _ []string) bool { return r.finished[id] })
	fmt.Fprintln(r.out)
	if len(r.failed) > 0 {
		r.list("Failed", r.failed)
	}
	r.list("Retried", r.retried)
	r.list("Skipped", r.skipped)
}

func (r *report) list(title string, tests map[testID][]string) {
	fmt.Fprintf(r.out, "%s tests: %d\n", title, len(tests))
	for _, id := range slices.SortedFunc(maps.Keys(tests), compareIDs) {
		fmt.Fprintf(r.out, "  %v\n", id)
		for _, why := range tests[id] {
			fmt.Fprintf(r.out, "      %s\n", why)
		}
	}
}
