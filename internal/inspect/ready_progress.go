package inspect

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/redis/go-redis/v9"
)

// scanProgress records how far the scan for a repair has come, in a file in the temporary directory. The file
// only saves work: without it, the scan starts over. The zero value is never saved.
type scanProgress struct {
	Lives      []string          // of the nodes to repair; the progress is void once one has changed
	Cursors    map[string]string // by [Node.life], because a cursor is valid for only one process
	Done       bool
	Unreadable bool // the scan has met keys that the Redis user may not read
	Unrepaired bool // it has passed a key that it could not copy to a read-only node

	path    string
	saveErr error
}

// loadProgress returns the progress of repairing nodes since they last restarted or lost data. given are the
// addresses that the check was given.
func loadProgress(nodes []Node, given []*redis.Options) *scanProgress {
	// The name depends on the nodes' random IDs, so a user without access to Redis cannot plant the file.
	name := sha256.New()
	fmt.Fprintln(name, os.Getuid())
	for _, o := range given {
		fmt.Fprintln(name, o.Addr) // A check with other addresses may be able to repair more nodes.
	}
	var lives []string
	for _, n := range nodes {
		fmt.Fprintln(name, n.id, n.at.Client().Options().Username) // Another user may be able to read more keys.
		lives = append(lives, n.life)
	}
	path := filepath.Join(os.TempDir(), fmt.Sprintf("redlock-ready-%x", name.Sum(nil)[:16]))

	p := &scanProgress{path: path}
	text, err := os.ReadFile(path)
	if err != nil || json.Unmarshal(text, p) != nil || !slices.Equal(p.Lives, lives) {
		return &scanProgress{Lives: lives, path: path}
	}
	return p
}

func (p *scanProgress) save() {
	if p.path == "" {
		return
	}
	text, _ := json.Marshal(p) // It cannot fail for these types.
	p.saveErr = os.WriteFile(p.path, text, 0o600)
}

// warning returns what the operator should know about a completed scan, or "".
func (p *scanProgress) warning() string {
	switch {
	case p.Unreadable:
		return mayBeMissing + "this Redis user is not allowed to read all keys"
	case p.Unrepaired:
		return mayBeMissing + "when the nodes were scanned, one that lacked such a key was not reached at an address in --addr"
	case p.saveErr != nil:
		return "every check scans all keys, unless TMPDIR names a writable directory: " + p.saveErr.Error()
	}
	return ""
}
