package protocol

import (
	"cmp"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/quorum"
)

// The present nodes determine who holds a key. Each case has one word per node: its value, - for none,
// or ? if it does not respond. The first three are the present nodes.
func TestWhoHolds(t *testing.T) {
	for nodes, want := range map[string]string{
		"t t -":       "t held decided",
		"t t - x x x": "t held decided",
		"t - - t t":   "t decided",
		"t - ?":       "t possible",
		"t x -":       "t decided",
		"t x - x":     "x decided",
		"x t t":       "t held decided",
		"- - ?":       "- decided",
		"- ? ?":       "-",
	} {
		var replies []Reply
		var answered quorum.Set
		for i, word := range strings.Fields(nodes) {
			replies = append(replies, Reply{Value: Value(strings.Trim(word, "-?"))})
			if word != "?" {
				answered = answered.With(i)
			}
		}
		h := WhoHolds(quorum.Majority(3), replies, answered)
		got := cmp.Or(string(h.Value), "-")
		if h.Held {
			got += " held"
		} else if h.Possible {
			got += " possible"
		}
		if h.Decided {
			got += " decided"
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", nodes, got, want)
		}
	}
}

// Left is how long a majority keeps the value or, without a majority, how long all its nodes do.
func TestHoldingLeft(t *testing.T) {
	for _, c := range []struct {
		left []time.Duration // for the first of five nodes
		want time.Duration
	}{
		{[]time.Duration{5, 1, 4, 2, 3}, 3},
		{[]time.Duration{1, 9, 9, 9}, 9},
		{[]time.Duration{7, 2, 9}, 2},
		{[]time.Duration{4, 8}, 4},
	} {
		replies := make([]Reply, 5)
		for node, left := range c.left {
			replies[node] = Reply{Value: ours, Left: left}
		}
		if got := WhoHolds(quorum.Majority(5), replies, quorum.All(5)).Left; got != c.want {
			t.Errorf("%v: got %v, want %v", c.left, got, c.want)
		}
	}
}

// The details come from the first node with the most information, and the fencing token is the largest
// one.
func TestHoldingDetails(t *testing.T) {
	reader := Value(ReaderID(string(writer)))
	for name, c := range map[string]struct {
		replies []Reply
		want    Reply
	}{
		"a node lacks the name": {
			[]Reply{{Value: writer, Fence: 9}, {Value: writer, Name: "web-1", Fence: 7}, {Value: writer}},
			Reply{Value: writer, Name: "web-1", Fence: 9},
		},
		"a node lacks a reader": {
			[]Reply{{Value: reader, Name: "r", Readers: 1}, {Value: AllReaders, Name: "r, s", Readers: 2}, {Value: reader, Name: "r", Readers: 1}},
			Reply{Value: AllReaders, Name: "r, s", Readers: 2},
		},
	} {
		h := WhoHolds(quorum.Majority(3), c.replies, quorum.All(3))
		if h.Reply != c.want || h.Nodes != quorum.All(3) {
			t.Errorf("%s: got %+v on nodes %v, want %+v on all nodes", name, h.Reply, h.Nodes, c.want)
		}
	}
}
