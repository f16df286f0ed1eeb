// Package advice contains everything that redlock doctor tells an operator to do.
//
// Advice must be safe to follow blindly, while clients hold locks and the server stores other data. There
// are two kinds. The advice in checks.go changes nothing. The advice in changes.go does, so TestAdvice in
// the integration directory follows each piece on real servers, and fails if one has no row there. Advice
// that changes servers, addresses, clocks, persistence, users or the mode names a procedure in the manual.
package advice

import "fmt"

// Do is a piece of advice. Only this package can create one, so that none escapes the tests.
type Do struct {
	text  string
	moves bool
}

// String returns the advice. Before [Do.With] has been called, it may contain formatting verbs.
func (d Do) String() string { return d.text }

// With returns the advice with its formatting verbs replaced by args.
func (d Do) With(args ...any) Do {
	d.text = fmt.Sprintf(d.text, args...)
	return d
}

// Moves reports whether following the advice changes the clients' addresses. It is then incomplete without
// [ByNodesSet] or [ByStoppingClients], depending on the mode and the state of the deployment.
func (d Do) Moves() bool { return d.moves }

// Changes lists all advice that changes something.
var Changes []Do

// check returns advice that changes nothing.
func check(text string) Do { return Do{text: text} }

// change returns advice that changes something, and adds it to [Changes].
func change(text string) Do { return listed(Do{text: text}) }

// move is like change, for advice that changes the clients' addresses.
func move(text string) Do { return listed(Do{text: text, moves: true}) }

func listed(d Do) Do {
	Changes = append(Changes, d)
	return d
}

// see returns the end of a piece of advice that names a procedure in the manual.
func see(procedure string) string { return fmt.Sprintf("; see %q in the manual", procedure) }

// thenSee is like see, for a procedure that follows a condition.
func thenSee(procedure string) string { return fmt.Sprintf(", see %q in the manual", procedure) }
