package memory

import (
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// maxMatches is how many results of string.match a node remembers.
const maxMatches = 1024

// speedUpMatch makes string.match remember its results, and begin where the pattern's first
// characters stand. That of gopher-lua compiles its pattern for each call, and allocates at each
// position of the text, which takes a third of the processor time of a simulation.
func speedUpMatch(state *lua.LState) {
	library := state.GetGlobal("string").(*lua.LTable)
	match := library.RawGetString("match").(*lua.LFunction).GFunction
	type call struct{ text, pattern string }
	known := make(map[call][]lua.LValue)
	library.RawSetString("match", state.NewFunction(func(l *lua.LState) int {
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

// literalPrefix returns characters with which every match of a Lua pattern begins.
func literalPrefix(pattern string) string {
	end := strings.IndexAny(pattern, "^$()%.[]*+-?")
	if end < 0 {
		return pattern
	}
	return pattern[:max(0, end-1)] // the last one may be optional
}
