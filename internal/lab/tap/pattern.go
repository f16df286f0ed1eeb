package tap

import (
	"regexp"
	"slices"
	"strings"
)

// This file derives patterns from keys, so that orders/1 and orders/2 both become orders/*.

const (
	// separators divide a key into segments, such as a table and an ID.
	separators = "/:|#={} "
	// joiners divide a segment into words.
	joiners = "-_.@+"
)

var (
	// uuids comes first, because a group of a UUID may happen to contain no digit.
	uuids = regexp.MustCompile(`(?i)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`)
	words = regexp.MustCompile(`[^` + separators + `\` + joiners + `]+`)
	// numbered matches a name followed by a number, such as worker7. A word that starts with a letter
	// from a to f and has only hex digits is more likely to be a hash.
	numbered   = regexp.MustCompile(`^([a-z]{0,15}[g-z][a-z]{0,15})[0-9]+$`)
	hexLetters = regexp.MustCompile(`^([a-f]{8,}|[A-F]{8,})$`)
	// stars matches several variable words in a row, as in a date or an IP address.
	stars = regexp.MustCompile(`\*([\` + joiners + `]?\*)+`)
)

// ShapeOf replaces the words of a key that look like IDs with *.
func ShapeOf(key string) string {
	shape := words.ReplaceAllStringFunc(uuids.ReplaceAllString(key, "*"), func(word string) string {
		if name := numbered.FindStringSubmatch(word); name != nil {
			return name[1] + "*"
		}
		if strings.ContainsAny(word, "0123456789") || looksRandom(word) {
			return "*"
		}
		return word
	})
	return stars.ReplaceAllString(shape, "*")
}

// looksRandom reports whether a word is a hash or a random token that happens to contain no digit.
func looksRandom(word string) bool {
	capitals := 0
	for _, c := range word {
		if 'A' <= c && c <= 'Z' {
			capitals++
		}
	}
	mixedCase := len(word) >= 12 && capitals >= len(word)/4 && capitals < len(word)
	return mixedCase || capitals >= 20 || hexLetters.MatchString(word)
}

// A wildcard stands for the shapes that have the same beginning and end. It covers IDs that ShapeOf
// cannot recognize, such as user names.
type wildcard struct {
	prefix, suffix string
	deep           bool // the part in between may span several segments
}

func (w wildcard) String() string { return stars.ReplaceAllString(w.prefix+"*"+w.suffix, "*") }

func (w wildcard) covers(shape string) bool {
	rest, hasPrefix := strings.CutPrefix(shape, w.prefix)
	middle, hasSuffix := strings.CutSuffix(rest, w.suffix)
	return hasPrefix && hasSuffix && (w.deep || !strings.ContainsAny(middle, separators))
}

// limit returns how many different shapes a wildcard may cover before they count as one kind. A few
// names may well be different kinds, such as locks/leader and locks/billing. It takes more of them if
// they have little in common, or if each is followed by an ID of its own.
func (w wildcard) limit() int {
	switch {
	case w.prefix == "" && w.deep:
		return 32
	case w.prefix == "" || w.deep || strings.Contains(w.suffix, "*"):
		return 16
	}
	return 8
}

// wildcardsOf returns the wildcards that cover a shape, the most specific first.
func wildcardsOf(shape string) (all []wildcard) {
	var starts, ends []int // offsets of the words
	for _, word := range words.FindAllStringIndex(shape, 12) {
		starts = append(starts, word[0])
		ends = append(ends, word[1])
	}

	var deep []wildcard
	for i, start := range starts {
		for _, end := range ends[i:] {
			if w := (wildcard{prefix: shape[:start], suffix: shape[end:]}); w.covers(shape) {
				all = append(all, w)
			}
		}
		deep = append(deep, wildcard{prefix: shape[:start], deep: true})
	}

	slices.SortStableFunc(all, func(a, b wildcard) int { return len(b.prefix+b.suffix) - len(a.prefix+a.suffix) })
	slices.Reverse(deep)
	return append(append(all, deep...), wildcard{deep: true})
}

// Match reports whether a key matches a pattern, in which * stands for any text.
func Match(pattern, key string) bool {
	parts := strings.Split(pattern, "*")
	rest, ok := strings.CutPrefix(key, parts[0])
	if len(parts) == 1 || !ok {
		return ok && rest == ""
	}

	for _, part := range parts[1 : len(parts)-1] {
		if _, rest, ok = strings.Cut(rest, part); !ok {
			return false
		}
	}
	return strings.HasSuffix(rest, parts[len(parts)-1])
}
