package main

import (
	"io"
	"os"

	"golang.org/x/term"
)

// palette colors text for a terminal. The zero palette leaves text unchanged.
type palette struct{ on bool }

// paletteFor returns a palette that uses color if w is a terminal, unless NO_COLOR
// (https://no-color.org) is set or TERM is dumb.
func paletteFor(w io.Writer) palette {
	return palette{isTerminal(w) && os.Getenv("NO_COLOR") == ""}
}

// isTerminal reports whether w is a terminal that supports redrawing lines.
func isTerminal(w io.Writer) bool {
	f, ok := unqueued(w).(*os.File)
	return ok && term.IsTerminal(int(f.Fd())) && os.Getenv("TERM") != "dumb"
}

func (p palette) paint(code, s string) string {
	if !p.on {
		return s
	}
	return "\x1b[" + code + "m" + s + "\x1b[0m"
}

func plain(s string) string { return s }

func (p palette) bold(s string) string  { return p.paint("1", s) }
func (p palette) faint(s string) string { return p.paint("2", s) }
func (p palette) good(s string) string  { return p.paint("32", s) }
func (p palette) bad(s string) string   { return p.paint("31", s) }

// actor colors s according to which actor it belongs to.
func (p palette) actor(number int, s string) string {
	return p.paint([]string{"36", "35", "33", "34"}[number%4], s)
}
