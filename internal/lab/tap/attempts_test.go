package tap

import (
	"strconv"
	"strings"
	"testing"
)

// Only a request for a new lock is an attempt, and only one for the same kind is a holder's retry.
func TestAttempts(t *testing.T) {
	for name, c := range map[string]struct {
		key, owner     string
		releases       bool
		byRival        bool
		asked, retried bool
	}{
		"a renewal":    {key: "orders/1", owner: "a"},
		"a release":    {key: "orders/1", owner: "next", releases: true},
		"the same key": {key: "orders/1", owner: "next", asked: true, retried: true},
		"another ID":   {key: "orders/2", owner: "next", asked: true, retried: true},
		"another kind": {key: "leader", owner: "next", asked: true},
		"a rival":      {key: "orders/1", owner: "next", byRival: true, asked: true},
	} {
		s := newScene()
		s.result(0, 1, "orders/1", "a", "a", 0, 1)
		tp := &Tap{ledger: s.ledger}
		hold := tp.Follow(s.recent[0].snapshot())

		r := &request{keys: []string{c.key}, args: []string{c.owner}, traits: traits{library: true, acquires: true},
			releases: c.releases, client: hold.Client, sent: at(2)}
		if c.byRival {
			r.client = new(Client)
		}
		tp.ledger.noteAttempts(r)

		asked := tp.Asked()[ShapeOf(c.key)] == at(2)
		if retried := tp.Follow(hold).Retried; asked != c.asked || retried != c.retried {
			t.Errorf("%s: asked, retried = %t, %t, want %t, %t", name, asked, retried, c.asked, c.retried)
		}
	}
}

func TestAttemptsAreBounded(t *testing.T) {
	s := newScene()
	for i := range 2 * maxShapes {
		name := strings.Map(func(r rune) rune { return r - '0' + 'g' }, strconv.Itoa(i))
		s.noteAttempts(&request{keys: []string{name}, traits: traits{acquires: true}, client: new(Client)})
	}
	if len(s.asked) != maxShapes {
		t.Errorf("the ledger keeps %d shapes, want %d", len(s.asked), maxShapes)
	}
}
