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

const modulePrefix = "github.com/quorumlock/quorumlock/"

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
	Elapsed        float64 // in seconds
}

// report is an [io.Writer] that turns events back into text and remembers how each test went.
type report struct {
	out       io.Writer
	partial   []byte // the input since the last newline
	wantsSlow bool   // being slow is no reason to skip a test

	running  map[testID][]string // the output of unfinished tests
	finished map[testID]float64  // the longest run that passed or failed, in seconds
	failed   map[testID][]string
	skipped  map[testID][]string // the reason for the last skip
	targets  []event             // in the order in which they finished
}

func newReport(out io.Writer) *report {
	return &report{
		out: out, running: map[testID][]string{}, finished: map[testID]float64{},
		failed: map[testID][]string{}, skipped: map[testID][]string{},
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
		case e.Action == "target":
			r.targets = append(r.targets, e)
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
		return
	case "pass":
		r.finished[id] = max(r.finished[id], e.Elapsed)
		r.printPanic(r.running[id])
	case "fail":
		r.finished[id], r.failed[id] = max(r.finished[id], e.Elapsed), nil
		fmt.Fprint(r.out, strings.Join(r.running[id], ""))
	case "skip":
		r.skipped[id] = lastMessage(r.running[id])
		r.printPanic(r.running[id])
	default:
		return
	}
	delete(r.running, id)
}

// printPanic prints a test's output from the start of a panic. go test attributes a timeout to the last test that has
// reported its result, not to the one that hangs.
func (r *report) printPanic(output []string) {
	isPanic := func(line string) bool { return strings.HasPrefix(line, "panic: ") }
	if i := slices.IndexFunc(output, isPanic); i >= 0 {
		fmt.Fprint(r.out, strings.Join(output[i:], ""))
	}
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
