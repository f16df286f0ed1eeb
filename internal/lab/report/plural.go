package report

import "strings"

// Count formats a count and its noun: "1 node", "3 nodes".
func Count[N int | int64](count N, noun string) string {
	if count == 1 {
		return "1 " + noun
	}
	return Grouped(count) + " " + Plural(noun)
}

// Plural returns the plural of a regular noun.
func Plural(noun string) string {
	if strings.HasSuffix(noun, "s") {
		return noun + "es"
	}
	return noun + "s"
}
