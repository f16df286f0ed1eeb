package redlock_test

import (
	"os/exec"
	"slices"
	"strings"
	"testing"
)

const ownModule = "github.com/quorumlock/quorumlock"

var linkedModules = []string{ownModule, "github.com/redis/go-redis/v9", "github.com/google/uuid", "github.com/hashicorp/go-multierror",
	"github.com/hashicorp/errwrap", "github.com/cespare/xxhash/v2", "go.uber.org/atomic", "golang.org/x/sys"}

// A service that imports this package links only linkedModules, and nothing for Docker, a command line
// or charts.
func TestImports(t *testing.T) {
	out, err := exec.Command("go", "list", "-deps", "-f", "{{if not .Standard}}{{.Module.Path}} {{.ImportPath}}{{end}}", ".").Output()
	if err != nil {
		t.Fatal(err)
	}
	packages := []string{"clock", "quorum", "redlock", "internal/access", "internal/members", "internal/node", "internal/node/connection", "internal/node/nodeerr", "internal/node/schema", "internal/protocol", "internal/spread", "internal/textfile",
		"internal/clientcheck", "internal/logqueue", "internal/parallel", "internal/repair", "internal/spread/assign", "internal/supervision", "internal/timing"}
	for line := range strings.Lines(string(out)) {
		module, path, _ := strings.Cut(strings.TrimSpace(line), " ")
		if !slices.Contains(linkedModules, module) || module == ownModule && !slices.Contains(packages, strings.TrimPrefix(path, ownModule+"/")) {
			t.Errorf("package redlock links %s", path)
		}
	}
}

// go mod tidy adds to a service's go.sum whatever the tests of the packages that it imports depend on.
// So the tests of the public packages must not import anything that leads to Docker or a command line.
func TestImportsOfTests(t *testing.T) {
	out, err := exec.Command("go", "list", "-deps", "-test", "-f", "{{with .Module}}{{.Path}}{{end}}", "./...", "../clock", "../quorum").Output()
	if err != nil {
		t.Fatal(err)
	}
	allowed := append([]string{"github.com/alicebob/miniredis/v2", "github.com/yuin/gopher-lua", "go.uber.org/goleak"}, linkedModules...)
	for _, module := range slices.Compact(slices.Sorted(strings.FieldsSeq(string(out)))) {
		if !slices.Contains(allowed, module) {
			t.Errorf("the tests of a public package depend on %s, which would appear in every user's go.sum", module)
		}
	}
}
