// Package prefix prepares the library's errors and log records for use in other messages.
package prefix

import "strings"

// Trim returns text without the library's prefix, which would repeat that of the enclosing message.
func Trim(text string) string { return strings.TrimPrefix(text, "redlock: ") }
