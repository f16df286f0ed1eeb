// Package docs embeds the manual pages from which redlock chaos and the tests read their server
// configuration. It is not part of the library's API.
package docs

import _ "embed"

// Deploy is the text of deploy.md, followed by the setup pages that contain configuration files.
var Deploy = overview + sentinel + cluster

var (
	//go:embed deploy.md
	overview string
	//go:embed deploy/sentinel.md
	sentinel string
	//go:embed deploy/cluster.md
	cluster string
)
