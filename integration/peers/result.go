package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
)

// result is what was measured in one workload.
type result struct {
	workload
	Clients []client                  // that took part
	figures map[string][]turn.Figures // by client; one for each round
}

// ratio ends the names of columns that compare a figure with that of the other version.
const ratio = " ÷ before"

// Median returns a figure of a client; 0 if there is none.
func (r result) Median(client, name string) float64 {
	middle, _, _ := spread(r.figures[client], name, nil)
	return middle
}

// Of is Median with three digits, or a dash. For a name that ends with ratio, it is Ratio.
func (r result) Of(client, name string) string {
	if name, ok := strings.CutSuffix(name, ratio); ok {
		return r.Ratio(client, name)
	}
	value := r.Median(client, name)
	if value == 0 && (name != "locks/s" || r.figures[client] == nil) {
		return "–"
	}
	return digits(value)
}

// Ratio compares a figure of a client with that of the peer, or of the client's other version.
func (r result) Ratio(client, name string) string {
	base := r.Peer
	if r.figures[client+before] != nil {
		base = client + before
	}
	if r.Median(base, name) == 0 {
		return "–"
	}
	middle, low, high := spread(r.figures[client], name, r.figures[base])
	return fmt.Sprintf("%s (%s–%s)", digits(middle), digits(low), digits(high))
}

// spread returns the median, the smallest and the largest value of a figure; 0 if there is none.
// With base, values are divided by those of base in the same round, if that has one.
func spread(all []turn.Figures, name string, base []turn.Figures) (middle, low, high float64) {
	var values []float64
	for i, f := range all {
		if base == nil {
			values = append(values, f[name])
		} else if base[i][name] > 0 {
			values = append(values, f[name]/base[i][name])
		}
	}
	if len(values) == 0 {
		return 0, 0, 0
	}
	slices.Sort(values)
	middle = (values[(len(values)-1)/2] + values[len(values)/2]) / 2
	return middle, values[0], values[len(values)-1]
}

// digits writes three digits, or more before the point.
func digits(v float64) string {
	switch {
	case v == 0:
		return "0"
	case v >= 100:
		return strconv.FormatFloat(v, 'f', 0, 64)
	case v >= 10:
		return strconv.FormatFloat(v, 'f', 1, 64)
	}
	return strconv.FormatFloat(v, 'f', 2, 64)
}
