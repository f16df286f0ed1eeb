package history

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// An Index finds the items that touch a span of time. A long run has thousands of faults, so searching all
// of them for each lease or each other fault would take minutes. The zero value is empty.
type Index[T any] struct {
	// entries is sorted by start. It forms a binary tree, in which the root of each range is its middle.
	entries []indexEntry[T]
}

type indexEntry[T any] struct {
	Span
	item    *T
	lastEnd time.Duration // in the tree below this entry, including itself
}

// NewIndex returns an index of the items, which must not change while it is in use.
func NewIndex[T any](items []T, spanOf func(T) Span) Index[T] {
	entries := make([]indexEntry[T], len(items))
	for i, item := range items {
		entries[i] = indexEntry[T]{Span: spanOf(item), item: &items[i]}
	}
	slices.SortStableFunc(entries, func(a, b indexEntry[T]) int { return cmp.Compare(a.From, b.From) })
	setLastEnds(entries)
	return Index[T]{entries}
}

// Touching returns the items that begin no later than s ends and end no earlier than it begins, ordered by
// their start.
func (x Index[T]) Touching(s Span) (found []T) {
	visitTouching(x.entries, s, func(item *T) bool {
		found = append(found, *item)
		return true
	})
	return found
}

// Touches reports whether Touching would return any item.
func (x Index[T]) Touches(s Span) bool {
	return !visitTouching(x.entries, s, func(*T) bool { return false })
}

func setLastEnds[T any](tree []indexEntry[T]) time.Duration {
	if len(tree) == 0 {
		return math.MinInt64
	}
	root := len(tree) / 2
	tree[root].lastEnd = max(tree[root].Until, setLastEnds(tree[:root]), setLastEnds(tree[root+1:]))
	return tree[root].lastEnd
}

// visitTouching visits the items that touch s. It stops and returns false as soon as visit does.
func visitTouching[T any](tree []indexEntry[T], s Span, visit func(*T) bool) bool {
	root := len(tree) / 2
	if len(tree) == 0 || tree[0].From > s.Until || tree[root].lastEnd < s.From {
		return true
	}

	if !visitTouching(tree[:root], s, visit) {
		return false
	}
	if e := tree[root]; e.From <= s.Until && e.Until >= s.From && !visit(e.item) {
		return false
	}
	return visitTouching(tree[root+1:], s, visit)
}
