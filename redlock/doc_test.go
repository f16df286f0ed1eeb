package redlock_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// This file tests the package as a whole: what it imports, and how its files are named.

const ownModule = "github.com/quorumlock/quorumlock"

var linkedModules = []string{ownModule, "github.com/redis/go-redis/v9", "github.com/google/uuid", "github.com/hashicorp/go-multierror",
	"github.com/hashicorp/errwrap", "github.com/cespare/xxhash/v2", "go.uber.org/atomic", "golang.org/x/sys", "golang.org/x/text"}

// goList returns the output of go list. A test binary that was built for another machine may have no go command.
func goList(t *testing.T, args ...string) string {
	t.Helper()
	if _, err := exec.LookPath("go"); err != nil {
		t.Skip(err)
	}

	out, err := exec.Command("go", append([]string{"list"}, args...)...).Output()
	if err != nil {
		t.Fatal(err)
	}
	return string(out)
}

// A service that imports this package links only linkedModules, and nothing for Docker, a command line
// or charts.
func TestImports(t *testing.T) {
	out := goList(t, "-deps", "-f", "{{if not .Standard}}{{.Module.Path}} {{.ImportPath}}{{end}}", ".")
	packages := []string{"clock", "quorum", "redlock", "internal/access", "internal/members", "internal/node", "internal/node/connection",
		"internal/node/nodeerr", "internal/node/schema", "internal/protocol", "internal/spread",
		"internal/clientcheck", "internal/logqueue", "internal/prefix", "internal/parallel", "internal/repair",
		"internal/spread/assign", "internal/supervision", "internal/timing"}
	for line := range strings.Lines(out) {
		module, path, _ := strings.Cut(strings.TrimSpace(line), " ")
		if !slices.Contains(linkedModules, module) || module == ownModule && !slices.Contains(packages, strings.TrimPrefix(path, ownModule+"/")) {
			t.Errorf("package redlock links %s", path)
		}
	}
}

// go mod tidy adds to a service's go.sum whatever the tests of the packages that it imports depend on.
// So the tests of the public packages must not import anything that leads to Docker or a command line.
func TestImportsOfTests(t *testing.T) {
	out := goList(t, "-deps", "-test", "-f", "{{with .Module}}{{.Path}}{{end}}", "./...", "../clock", "../quorum")
	allowed := append([]string{"github.com/alicebob/miniredis/v2", "github.com/yuin/gopher-lua", "go.uber.org/goleak"}, linkedModules...)
	for _, module := range slices.Compact(slices.Sorted(strings.FieldsSeq(out))) {
		if !slices.Contains(allowed, module) {
			t.Errorf("the tests of a public package depend on %s, which would appear in every user's go.sum", module)
		}
	}
}

// A test file is named after a source file, or belongs to one of the families that CONTRIBUTING.md describes.
// The header of harness_test.go lists the other harness files.
func TestNamesOfTestFiles(t *testing.T) {
	files := must(filepath.Glob("[^.]*_test.go"))
	header, _, _ := strings.Cut(string(must(os.ReadFile("harness_test.go"))), "\nfunc ")

	for _, file := range files {
		subject := strings.TrimSuffix(file, "_test.go")
		family, _, _ := strings.Cut(subject, "_")
		switch family {
		case "safety", "node", "spread", "example":
		case "harness":
			if subject != family && !strings.Contains(header, file) {
				t.Errorf("the header of harness_test.go does not list %s", file)
			}
		default:
			if _, err := os.Stat(subject + ".go"); err != nil {
				t.Errorf("%s matches no source file: %v", file, err)
			}
		}
	}
}
