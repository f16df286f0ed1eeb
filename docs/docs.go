// Package docs embeds the manual page from which redlock chaos and the tests read their server
// configuration. It is not part of the library's API.
package docs

import _ "embed"

// Deploy is the text of deploy.md.
//
//go:embed deploy.md
var Deploy string
