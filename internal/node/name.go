package node

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// NameOf returns a name for this process, which runs program: "report@web-3 (pid 812)".
func NameOf(program string) string {
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}

	// Both parts are truncated here, so that ShownName's length limit cannot cut off the pid.
	return protocol.ShownName(fmt.Sprintf("%.40s@%.40s (pid %d)", filepath.Base(program), host, os.Getpid()))
}
