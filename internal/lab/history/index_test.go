package history

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

func TestIndex(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	draw := func() Span {
		from := time.Duration(random.IntN(100))
		return Span{from, from + time.Duration(5*random.ExpFloat64())}
	}

	for range 1000 {
		spans := make([]Span, random.IntN(30))
		for i := range spans {
			spans[i] = draw()
		}
		index := NewIndex(spans, func(s Span) Span { return s })

		query := draw()
		want := slices.DeleteFunc(slices.Clone(spans), func(s Span) bool { return s.From > query.Until || s.Until < query.From })
		slices.SortStableFunc(want, func(a, b Span) int { return cmp.Compare(a.From, b.From) })
		if got := index.Touching(query); !slices.Equal(got, want) || index.Touches(query) != (len(want) > 0) {
			t.Fatalf("%v in %v: got %v, want %v", query, spans, got, want)
		}
	}
}
