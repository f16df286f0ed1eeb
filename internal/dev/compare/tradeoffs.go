package main

import (
	"context"
	_ "embed"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
)

//go:embed tradeoffs.txt
var tradeoffsText string

// tradeoff is an intended change for the worse. tradeoffs.txt describes the format.
type tradeoff struct {
	since    string // the last revision that behaves better, or redsync
	reason   string
	patterns []pattern
}

// appliesTo reports whether t can explain a difference from base.
func (t tradeoff) appliesTo(ctx context.Context, base string) bool {
	if base == redsync || t.since == redsync {
		return base == t.since
	}
	return isAncestor(ctx, base, t.since)
}

// pattern selects the differences that a trade-off explains.
type pattern struct {
	cells *regexp.Regexp // matched against "CELL: MEASURE"
	limit limit
}

// limit is the most by which the mean of a measure may grow. A unit that is missing may not grow.
type limit map[unit]float64

// parseLimit parses a list of durations, percentages and numbers.
func parseLimit(text string) (limit, error) {
	l := make(limit)
	for word := range strings.FieldsSeq(text) {
		digits, isPercentage := strings.CutSuffix(word, "%")
		if d, err := time.ParseDuration(word); err == nil {
			l[seconds] = d.Seconds()
		} else if n, err := strconv.ParseFloat(digits, 64); err != nil {
			return nil, fmt.Errorf("got the limit %q, want one such as 1.5s, 20%% or 2", word)
		} else if isPercentage {
			l[failure], l[share] = n/100, n/100
		} else {
			l[number] = n
		}
	}
	return l, nil
}

func parseTradeoffs(text string) (all []tradeoff, _ error) {
	var limit limit
	for i, line := range strings.Split(text, "\n") {
		key, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		value = strings.TrimSpace(value)
		var err error
		switch last := len(all) - 1; {
		case key == "" || strings.HasPrefix(key, "#"):
		case key == "since" && value != "":
			all = append(all, tradeoff{since: value})
			limit = nil
		case key == "limit" && last >= 0:
			limit, err = parseLimit(value)
		case key == "reason" && last >= 0:
			all[last].reason = strings.TrimSpace(all[last].reason + " " + value)
		case key == "cells" && value != "" && last >= 0 && all[last].reason != "" && len(limit) > 0:
			var cells *regexp.Regexp
			cells, err = regexp.Compile(value)
			all[last].patterns = append(all[last].patterns, pattern{cells, limit})
		default:
			err = fmt.Errorf("got %q, want since REVISION, reason TEXT, limit AMOUNT and cells REGEXP, in that order", line)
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
			isWithinLimit := d.New-d.Old <= p.limit[unitOf(d.Measure)]
			if isWithinLimit && p.cells.MatchString(d.Cell+": "+d.Measure) {
				return t.reason
			}
		}
	}
	return ""
}
