package main

import (
	"maps"
	"math"
	"slices"
)

// sample is what the caller saw in one run of a cell, by measure. Less is better.
type sample map[string]float64

// difference is how a measure has changed in a cell. Old and New are means over all samples.
type difference struct {
	Cell    string  `json:"cell"`
	Measure string  `json:"measure"`
	Old     float64 `json:"old"`
	New     float64 `json:"new"`

	isCertain bool // the growth is too large to be chance
}

// enoughSamples is how many samples it takes to estimate how much a measure varies.
const enoughSamples = 10

// judge returns the measures that are worse in now than in old by more than their tolerance.
func judge(cell string, old, now []sample) []difference {
	return slices.DeleteFunc(differences(cell, old, now), func(d difference) bool {
		return d.New-d.Old <= unitOf(d.Measure).tolerance(d.Old)
	})
}

// differences compares the measures of a cell, in alphabetical order.
func differences(cell string, old, now []sample) (all []difference) {
	measures := make(sample)
	for _, s := range slices.Concat(old, now) {
		maps.Copy(measures, s)
	}

	for _, measure := range slices.Sorted(maps.Keys(measures)) {
		before, after := summarize(old, measure), summarize(now, measure)
		count := min(before.count, after.count)
		if count == 0 { // The result of the call has changed, which another measure shows.
			continue
		}

		noise := math.Hypot(before.standardError, after.standardError)
		isCertain := count >= enoughSamples && after.mean-before.mean > 4*noise
		all = append(all, difference{cell, measure, before.mean, after.mean, isCertain})
	}
	return all
}

type summary struct {
	count               int
	mean, standardError float64
}

func summarize(samples []sample, measure string) (s summary) {
	var sum, squares float64
	for _, one := range samples {
		if value, ok := one[measure]; ok || unitOf(measure) != seconds {
			s.count++
			sum += value
			squares += value * value
		}
	}
	if n := float64(s.count); n > 0 {
		s.mean = sum / n
		s.standardError = math.Sqrt(max(0, squares/n-s.mean*s.mean) / n)
	}
	return s
}
