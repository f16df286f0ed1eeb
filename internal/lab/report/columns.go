package report

import (
	"fmt"
	"maps"
	"math"
	"slices"
)

// This file draws a row whose spans are too many to tell apart. Bars of at least a pixel each would fill the row.

const columnHeight = 20

// columns draws a column for each interval of a row, in which each kind's height is its share of the time. The
// usual state is left blank.
func (d *drawing) columns(row Row, kinds []Kind, floor float64) {
	kinds = slices.DeleteFunc(slices.Clone(kinds), func(k Kind) bool { return k.Color == Faint })
	covered := map[Kind]map[int]float64{}
	for _, kind := range kinds {
		covered[kind] = row.coverage(kind, d.x)
	}

	for i := int(d.x.Min / row.Interval); float64(i)*row.Interval < d.x.Max; i++ {
		from, to := max(d.x.Min, float64(i)*row.Interval), min(d.x.Max, float64(i+1)*row.Interval)
		title := d.x.Format(math.Round(from)) + " to " + d.x.Format(math.Round(to))
		shares := map[Color]float64{}
		for _, kind := range kinds {
			if share := covered[kind][i] / (to - from); share > 0 {
				shares[kind.Color] += share
				title += fmt.Sprintf("\n%s: %.1f%%", kind.Name, 100*share)
			}
		}

		top := floor
		for _, color := range slices.Sorted(maps.Keys(shares)) {
			height := max(0.5, shares[color]*columnHeight)
			top -= height
			d.bar(color.class(), d.across(from), top, 0.85*(d.across(to)-d.across(from)), height, title)
		}
	}
}

// coverage returns how much of each interval the spans of a kind cover within x, by the interval's number.
func (r Row) coverage(kind Kind, x Axis) map[int]float64 {
	covered := map[int]float64{}
	counted := x.Min // Spans may overlap.
	for _, s := range r.spansOf(kind, x) {
		from, to := max(s.From, counted), min(s.To, x.Max)
		for i := int(from / r.Interval); float64(i)*r.Interval < to; i++ {
			covered[i] += max(0, min(to, float64(i+1)*r.Interval)-max(from, float64(i)*r.Interval))
		}
		counted = max(counted, to)
	}
	return covered
}
