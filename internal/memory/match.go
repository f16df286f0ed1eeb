package memory

import (
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// maxMatches is the maximum number of string.match results that a node caches.
const maxMatches = 1024

// speedUpMatch replaces string.match with a version that caches its results and starts searching at
// the pattern's literal prefix. gopher-lua's version compiles the pattern on every call and allocates
// at every position in the text, which accounts for a third of a simulation's CPU time.
func speedUpMatch(state *lua.LState) {
	library := state.GetGlobal("string").(*lua.LTable)
	match := library.RawGetString("match").(*lua.LFunction).GFunction
	type call struct{ text, pattern string }
	known := make(map[call][]lua.LValue)
	library.RawSetString("match", state.NewFunction(func(l *lua.LState) int {
		if l.GetTop() == 3 && l.CheckString(2) == restOfLine && l.CheckInt(3) > 0 {
			l.Push(matchRestOfLine(l.CheckString(1), l.CheckInt(3)))
			return 1
		}
		if l.GetTop() != 2 {
			return match(l)
		}
		c := call{l.CheckString(1), l.CheckString(2)}
		if results, ok := known[c]; ok {
			for _, result := range results {
				l.Push(result)
			}
			return len(results)
		}
		start := strings.Index(c.text, literalPrefix(c.pattern))
		if start < 0 {
			l.Push(lua.LNil)
			return 1
		}
		l.Push(lua.LNumber(start + 1))
		results := make([]lua.LValue, match(l))
		for i := range results {
			results[i] = l.Get(i - len(results))
		}
		if len(known) == maxMatches {
			clear(known)
		}
		known[c] = results
		return len(results)
	}))
}

// restOfLine is the pattern that scripts use to read each INFO field. Its results cannot be cached,
// because the text changes every second.
const restOfLine = "^[^\r\n]+"

// matchRestOfLine is equivalent to string.match(text, restOfLine, from). from is 1-based.
func matchRestOfLine(text string, from int) lua.LValue {
	rest := text[min(from-1, len(text)):]
	if end := strings.IndexAny(rest, "\r\n"); end >= 0 {
		rest = rest[:end]
	}
	if rest == "" {
		return lua.LNil
	}
	return lua.LString(rest)
}

// literalPrefix returns a literal string that every match of the Lua pattern must start with.
func literalPrefix(pattern string) string {
	end := strings.IndexAny(pattern, "^$()%.[]*+-?")
	if end < 0 {
		return pattern
	}
	return pattern[:max(0, end-1)] // the last character may be optional
}
