package main

import (
	_ "embed"
	"fmt"
	"regexp"
	"strings"
	"time"
)

//go:embed tradeoffs.txt
var tradeoffsText string

// tradeoff is an intended change for the worse. tradeoffs.txt describes the format.
type tradeoff struct {
	since    string // the last revision that behaves better
	reason   string
	patterns []pattern
}

// pattern selects the differences that a trade-off explains.
type pattern struct {
	cells *regexp.Regexp // matched against "CELL: MEASURE"
	limit time.Duration  // the most by which a duration may grow
}

func parseTradeoffs(text string) (all []tradeoff, _ error) {
	var limit time.Duration
	for i, line := range strings.Split(text, "\n") {
		key, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		value = strings.TrimSpace(value)
		var err error
		switch last := len(all) - 1; {
		case key == "" || strings.HasPrefix(key, "#"):
		case key == "since" && value != "":
			all, limit = append(all, tradeoff{since: value}), 0
		case key == "limit" && last >= 0:
			limit, err = time.ParseDuration(value)
		case key == "reason" && last >= 0:
			all[last].reason = strings.TrimSpace(all[last].reason + " " + value)
		case key == "cells" && value != "" && last >= 0 && all[last].reason != "":
			var cells *regexp.Regexp
			cells, err = regexp.Compile(value)
			all[last].patterns = append(all[last].patterns, pattern{cells, limit})
		default:
			err = fmt.Errorf("got %q, want since REVISION, reason TEXT, limit DURATION and cells REGEXP, in that order", line)
		}
		if err != nil {
			return nil, fmt.Errorf("tradeoffs.txt:%d: %w", i+1, err)
		}
	}
	return all, nil
}

// reasonFor returns the reason of the first trade-off that explains d, or "" if there is none.
func reasonFor(d difference, tradeoffs []tradeoff) string {
	for _, t := range tradeoffs {
		for _, p := range t.patterns {
			isWithinLimit := !isDuration(d.Measure) || d.New-d.Old <= p.limit.Seconds()
			if isWithinLimit && p.cells.MatchString(d.Cell+": "+d.Measure) {
				return t.reason
			}
		}
	}
	return ""
}
