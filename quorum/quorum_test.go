package quorum_test

import (
	"fmt"
	"testing"

	"github.com/quorumlock/quorumlock/quorum"
)

// A round is decided at the vote that makes a majority, or that makes one impossible.
func TestDecide(t *testing.T) {
	for _, c := range []struct {
		nodes, yes, no int
		want           quorum.Decision
	}{
		{1, 0, 0, quorum.Pending}, {1, 1, 0, quorum.Won}, {1, 0, 1, quorum.Lost},
		{2, 1, 0, quorum.Pending}, {2, 2, 0, quorum.Won}, {2, 1, 1, quorum.Lost},
		{3, 1, 1, quorum.Pending}, {3, 2, 0, quorum.Won}, {3, 1, 2, quorum.Lost},
		{4, 2, 1, quorum.Pending}, {4, 3, 0, quorum.Won}, {4, 2, 2, quorum.Lost},
		{5, 2, 2, quorum.Pending}, {5, 3, 2, quorum.Won}, {5, 0, 3, quorum.Lost},
		{64, 32, 31, quorum.Pending}, {64, 33, 0, quorum.Won}, {64, 0, 32, quorum.Lost},
	} {
		rule, yes := quorum.Majority(c.nodes), quorum.All(c.yes)
		vote := rule.Vote(yes, quorum.All(c.yes+c.no).Without(yes))
		if got := rule.Decide(c.yes, c.no); got != c.want || vote != c.want {
			t.Errorf("%d nodes, %d yes, %d no: got %v and %v want %v", c.nodes, c.yes, c.no, got, vote, c.want)
		}
	}
}

// While one set of nodes replaces another, both must have a majority. Need is the smallest number
// of nodes that can be enough.
func TestMajorities(t *testing.T) {
	for _, c := range []struct{ first, second, yes, no, want string }{
		{"012", "123", "12", "", "{0 1 2 3} 2 won"},
		{"012", "123", "01", "", "{0 1 2 3} 2 pending"},
		{"012", "123", "01", "23", "{0 1 2 3} 2 lost"},
		{"012", "345", "013", "", "{0 1 2 3 4 5} 4 pending"},
		{"012", "345", "0134", "25", "{0 1 2 3 4 5} 4 won"},
		{"0", "012", "12", "", "{0 1 2} 2 pending"},
		{"0", "012", "01", "", "{0 1 2} 2 won"},
		{"01234", "012", "34", "01", "{0 1 2 3 4} 3 lost"},
		{"", "", "", "", "{} 1 lost"},
	} {
		set := func(nodes string) (s quorum.Set) {
			for _, n := range nodes {
				s = s.With(int(n - '0'))
			}
			return s
		}
		rule := quorum.Majorities(set(c.first), set(c.second))
		if got := fmt.Sprint(rule.Members(), rule.Need(), " ", rule.Vote(set(c.yes), set(c.no))); got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

// Least finds when enough nodes are ready.
func TestLeast(t *testing.T) {
	if got := quorum.Least(quorum.Majorities(0b0111, 0b1110), []int{5, 9, 4, 7}); got != 7 {
		t.Errorf("got %d, want 7", got)
	}
}

// A set contains the members that were added and not removed, in order.
func TestSet(t *testing.T) {
	s := quorum.Set(0).With(0).With(63).With(5).With(2).Without(quorum.Set(0).With(2))
	if got := fmt.Sprint(s, s.Len(), s.Has(5), s.Has(2)); got != "{0 5 63} 3 true false" {
		t.Errorf("got %s want {0 5 63} 3 true false", got)
	}
	if got := quorum.All(64).Len(); got != 64 {
		t.Errorf("All(64): got %d members want 64", got)
	}
}

// Three of five nodes decide, while the other two are still silent.
func Example() {
	rule := quorum.Majority(5)
	for yes := range 4 {
		fmt.Println(rule.Decide(yes, 0))
	}
	// Output:
	// pending
	// pending
	// pending
	// won
}
