package docs

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// This file keeps the project's README in step with the code and the benchmark results.

var update = flag.Bool("update", false, "rewrite the figures in the README")

// functionLink matches a link such as [`Type.method`](file.go), and captures the name and the file.
var functionLink = regexp.MustCompile("\\[`([\\w.]+)`\\]\\(([\\w/]+\\.go)\\)")

// Each step of the algorithm links to the file that declares its function.
func TestREADMELinksToFunctions(t *testing.T) {
	links := functionLink.FindAllStringSubmatch(read(t, "README.md"), -1)
	if len(links) < 6 {
		t.Errorf("got %d links to functions, want one for each step", len(links))
	}

	for _, link := range links {
		name, file := link[1], link[2]
		if !declares(read(t, file), name) {
			t.Errorf("%s does not declare %s", file, name)
		}
	}
}

// declares reports whether source declares "function" or "Type.method".
func declares(source, name string) bool {
	if receiver, method, isMethod := strings.Cut(name, "."); isMethod {
		name = `\(\w+ \*?` + receiver + `\) ` + method
	}
	return regexp.MustCompile(`(?m)^func ` + name + `\(`).MatchString(source)
}

// Every figure in the README's comparison with redsync is the one that make bench-peers has recorded.
func TestREADMEQuotesTheResults(t *testing.T) {
	sources := []struct{ label, heading, column string }{
		{"Locks per second with 1 goroutine", "1 worker", "Locks/s"},
		{"Locks per second with 256 goroutines", "256 workers, distinct keys", "Locks/s"},
		{"CPU time", "Occasional locks", "CPU per node (µs)"},
	}
	results := read(t, "integration/peers/results.md")
	header, rows := tableUnder(t, read(t, "README.md"), "Test and measure")
	if header != "| | `Fenced` | `Plain` | redsync |" || len(rows) != len(sources) {
		t.Fatalf("got %d rows under %q, want %d rows for both modes and redsync", len(rows), header, len(sources))
	}

	for i, source := range sources {
		label := cells(rows[i])[0]
		if !strings.HasPrefix(label, source.label) {
			t.Fatalf("got the row %q, want %q", label, source.label)
		}

		want := "| " + label + " |"
		for _, client := range []string{"quorumlock", "quorumlock Plain", "redsync"} {
			want += " " + figure(t, results, source.heading, source.column, client) + " |"
		}
		checkREADME(t, rows[i], want)
	}
}

// The README names the hardware on which its figures were measured.
func TestREADMENamesTheHardware(t *testing.T) {
	machines := regexp.MustCompile("```\n(.+)\n(\\d+ cores),").FindAllStringSubmatch(read(t, "integration/peers/results.md"), -1)
	if len(machines) == 0 {
		t.Fatal("the results name no machine")
	}

	for _, machine := range machines {
		model, cores := machine[1], machine[2]
		if !regexp.MustCompile(cores + ` of an? ` + regexp.QuoteMeta(model)).MatchString(read(t, "README.md")) {
			t.Errorf("README.md does not say that its figures come from %s of %s", cores, model)
		}
	}
}

// The README's line counts are within a tenth of what the commands in benchmarks.md print. The tolerance
// spares ordinary commits from updating them.
func TestREADMECountsTheCode(t *testing.T) {
	claimed := regexp.MustCompile(`(?s)links about ([\d,]+) lines.*?The other ([\d,]+) lines`).FindStringSubmatch(read(t, "README.md"))
	script := regexp.MustCompile("(?s)## Code size\n.*?```sh\n(.*?)```").FindStringSubmatch(read(t, "docs/benchmarks.md"))
	if claimed == nil || script == nil {
		t.Fatal("README.md lacks the line counts, or benchmarks.md the commands")
	}

	count := exec.Command("sh", "-ec", script[1])
	count.Dir = root
	count.Stderr = t.Output()
	out, err := count.Output()
	if err != nil {
		t.Fatal(err)
	}
	var linked, all int
	if _, err := fmt.Sscan(string(out), &linked, &all); err != nil {
		t.Fatalf("got %q, want two numbers: %v", out, err)
	}

	for i, lines := range []int{linked, all - linked} {
		figure := claimed[i+1]
		said, err := strconv.Atoi(strings.ReplaceAll(figure, ",", ""))
		if err != nil || said < lines*9/10 || said > lines*11/10 {
			t.Errorf("README.md says %s lines, but there are %d", figure, lines)
		}
	}
}

// figure returns a client's result from the table under heading.
func figure(t *testing.T, results, heading, column, client string) string {
	t.Helper()
	header, rows := tableUnder(t, results, heading)
	index := slices.Index(cells(header), column)
	if index < 0 {
		t.Fatalf("the results for %q have no column %q", heading, column)
	}

	for _, row := range rows {
		if values := cells(row); values[0] == client {
			return values[index]
		}
	}
	return "not measured"
}

// tableUnder returns the lines of the first table that follows heading.
func tableUnder(t *testing.T, page, heading string) (header string, rows []string) {
	t.Helper()
	_, section, _ := strings.Cut(page, "# "+heading+"\n")
	table := regexp.MustCompile(`(?m)(^\|.*\n){3,}`).FindString(section)
	if table == "" {
		t.Fatalf("found no table under %q", heading)
	}

	lines := strings.Split(strings.TrimSuffix(table, "\n"), "\n")
	return lines[0], lines[2:]
}

func cells(row string) []string { return strings.Split(strings.Trim(row, "| "), " | ") }

// checkREADME fails the test if got, an excerpt from the README, differs from want. With -update, it
// corrects the README instead.
func checkREADME(t *testing.T, got, want string) {
	t.Helper()
	if got == want {
		return
	}
	if !*update {
		t.Errorf("README.md is out of date: run go test ./docs -update\n got: %s\nwant: %s", got, want)
		return
	}

	corrected := strings.ReplaceAll(read(t, "README.md"), got, want)
	if err := os.WriteFile(filepath.Join(root, "README.md"), []byte(corrected), 0o600); err != nil {
		t.Fatal(err)
	}
}

// read returns the contents of a file, given its path from the project's root.
func read(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
