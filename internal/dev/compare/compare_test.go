package main

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

const (
	lost     = "lost the lease"
	duration = "seconds until the call succeeds"
)

// repeat returns 40 samples that cycle through the given ones.
func repeat(samples ...sample) []sample { return slices.Repeat(samples, 40/len(samples)) }

func TestVerdicts(t *testing.T) {
	tradeoffs, err := parseTradeoffs("since abc\nreason On\nreason purpose.\nlimit 100%\ncells ^intended: lost\nlimit 2s\ncells ^limited\nlimit 30% 2\ncells ^rare")
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		cell     string
		old, now []sample
		want     string // a line of the output; empty if the cell needs more samples
	}{
		{"unchanged", repeat(sample{duration: 1}), repeat(sample{duration: 1}), "0 intended, 0 unexplained"},
		{"better", repeat(sample{duration: 9, lost: 1}), repeat(sample{duration: 1}), "0 intended, 0 unexplained"},
		{"slightly slower", repeat(sample{duration: 1}), repeat(sample{duration: 1.3}), "0 intended, 0 unexplained"},
		{"succeeds for the first time", repeat(sample{}), repeat(sample{duration: 9}), "0 intended, 0 unexplained"},
		{"slower", repeat(sample{duration: 1}), repeat(sample{duration: 1.5}), duration + ": 1.50, was 1.00"},
		{"slower after a long wait", repeat(sample{duration: 40}), repeat(sample{duration: 43}), "43.00, was 40.00"},
		{"loses leases", repeat(sample{}), repeat(sample{}, sample{lost: 1}), lost + ": in 50% of the runs, was 0%"},
		{"intended", repeat(sample{}), repeat(sample{lost: 1}), "    On purpose."},
		{"intended", repeat(sample{duration: 1}), repeat(sample{lost: 1, duration: 5}), "1 intended, 1 unexplained"},
		{"limited", repeat(sample{duration: 1}), repeat(sample{duration: 3}), "1 intended, 0 unexplained"},
		{"limited", repeat(sample{duration: 1}), repeat(sample{duration: 3.5}), "0 intended, 1 unexplained"},
		{"limited", repeat(sample{}), repeat(sample{lost: 1}), "0 intended, 1 unexplained"},
		{"rare", repeat(sample{}), repeat(sample{lost: 1}, sample{}, sample{}, sample{}), "1 intended, 0 unexplained"},
		{"rare", repeat(sample{}), repeat(sample{lost: 1}), "0 intended, 1 unexplained"},
		{"rare", repeat(sample{"number of dials": 1}), repeat(sample{"number of dials": 3}), "1 intended, 0 unexplained"},
		{"rare", repeat(sample{"number of dials": 1}), repeat(sample{"number of dials": 7}), "7.00, was 1.00"},
		{"fails a few calls", repeat(sample{}), repeat(sample{"share of calls": 0.05}), "5%, was 0%"},
		{"one unlucky run", []sample{{}}, []sample{{lost: 1}}, ""},
		{"noisy", repeat(sample{duration: 0}, sample{duration: 8}), repeat(sample{duration: 1}, sample{duration: 10}), ""},
	} {
		r := newReport("abc", 1)
		var out bytes.Buffer
		if r.settle(judge(c.cell, c.old, c.now), tradeoffs, false) {
			r.print(&out, false)
		}
		if got := out.String(); !strings.Contains(got, c.want) || (c.want == "") != (got == "") {
			t.Errorf("%s: got %q, want %q", c.cell, got, c.want)
		}
	}
}

func TestTradeoffsParse(t *testing.T) {
	if _, err := parseTradeoffs(tradeoffsText); err != nil {
		t.Error(err)
	}
	if _, err := parseTradeoffs("since abc\nreason Why.\ncells ."); err == nil {
		t.Error("an entry without a limit was accepted")
	}
}

// Whatever lines the file has, no cell is excused without a revision and a reason.
func TestTradeoffsNeedAReason(t *testing.T) {
	lines := []string{"since abc", "since", "reason Why.", "reason", "cells .", "cells (", "cells",
		"limit 1s", "limit 5% 2", "limit %", "limit", "# comment", "", "other", "since abc\r"}
	random := rand.New(rand.NewPCG(1, 2))
	for range 2000 {
		text := ""
		for range random.IntN(6) {
			text += lines[random.IntN(len(lines))] + "\n"
		}
		tradeoffs, _ := parseTradeoffs(text)
		for _, one := range tradeoffs {
			if one.since != "abc" || (len(one.patterns) > 0 && one.reason == "") {
				t.Fatalf("%q gave %+v", text, one)
			}
		}
	}
}
