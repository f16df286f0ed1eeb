package docs

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// goDoc matches a go doc command with arguments, in backquotes or on a line of its own.
var goDoc = regexp.MustCompile("(?m)(?:`|^ +)go (doc [^`\n]+)")

// Every go doc command that users are told to run works in their own module, and not only in a checkout.
func TestGoDocWorksInAUsersModule(t *testing.T) {
	dir := newUsersModule(t)
	checked := 0
	eachFile(t, func(file, text string) {
		file = filepath.ToSlash(file)
		texts := messagesIn(file, text)
		if isPageForUsers(file) {
			texts = []string{text}
		}

		for _, found := range goDoc.FindAllStringSubmatch(strings.Join(texts, "\n"), -1) {
			checked++
			command := exec.Command("go", strings.Fields(found[1])...)
			command.Dir = dir
			// go doc runs go list -m all, which looks up even modules that no package uses. With -e, that works offline.
			command.Env = append(os.Environ(), "GOWORK=off", "GOPROXY=off", "GOFLAGS=-e")
			if out, err := command.CombinedOutput(); err != nil {
				t.Errorf("%s: go %s: %v: %s", file, found[1], err, out)
			}
		}
	})
	if checked == 0 {
		t.Error("found no go doc commands")
	}
}

// newUsersModule returns the directory of a module that requires this checkout. It copies our own requirements,
// so that nothing needs to be downloaded.
func newUsersModule(t *testing.T) string {
	const module = "github.com/quorumlock/quorumlock"
	checkout, err := filepath.Abs(root)
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	for _, name := range []string{"go.mod", "go.sum"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(read(t, name)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	edit := exec.Command("go", "mod", "edit", "-module=orders", "-require="+module+"@v0.0.0", "-replace="+module+"="+checkout)
	edit.Dir = dir
	if out, err := edit.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return dir
}
