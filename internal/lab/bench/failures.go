package bench

import (
	"maps"
	"slices"
	"strings"
	"unicode"
)

// Failure is a reason why requests to the nodes failed.
type Failure struct {
	Reason string `json:"reason"`
	Count  int64  `json:"count"`
}

// failures counts failed requests by reason. Reasons that differ only in their numbers, such as the
// remaining restart wait, count as one. The zero value is ready to use.
type failures map[string]Failure

func (all *failures) add(f Failure) {
	if *all == nil {
		*all = failures{}
	}
	key := strings.Join(strings.FieldsFunc(f.Reason, unicode.IsDigit), "")
	(*all)[key] = Failure{f.Reason, (*all)[key].Count + f.Count}
}

func (all *failures) merge(from failures) {
	for _, f := range from {
		all.add(f)
	}
}

// mostCommon returns the reason with the highest count, or the zero Failure if there is none.
func (all failures) mostCommon() (most Failure) {
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if all[key].Count > most.Count {
			most = all[key]
		}
	}
	return most
}
