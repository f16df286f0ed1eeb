package main

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

const sampleVariable = "QUORUMLOCK_TEST_SAMPLE"

// TestMain lets this test binary stand in for the tests that a report is about.
func TestMain(m *testing.M) {
	if os.Getenv(sampleVariable) == "" {
		os.Exit(m.Run())
	}
	samples := []testing.InternalTest{
		{Name: "TestQuiet", F: func(t *testing.T) { t.Log("nobody reads this") }},
		{Name: "TestStatistical", F: func(t *testing.T) { testutil.Slow(t) }},
		{Name: "TestNeedsDocker", F: func(t *testing.T) { t.Skip("no Docker engine") }},
		{Name: "TestLong", F: func(t *testing.T) {
			if testing.Short() {
				t.Skip("takes long")
			}
		}},
		{Name: "TestWrong", F: func(t *testing.T) { t.Error("got 1, want 2") }},
	}
	testing.Main(func(_, _ string) (bool, error) { return true, nil }, samples, nil, nil)
}

func TestReport(t *testing.T) {
	var out strings.Builder
	r := newReport(&out)
	r.Write([]byte("make says "))
	r.Write([]byte("hello\n"))
	for _, short := range []string{"-test.short=true", "-test.short=false"} {
		// Unlike go tool, go run reuses the standard library that was compiled for this test.
		cmd := exec.Command("go", "run", "cmd/test2json", "-p", modulePrefix+"sample", os.Args[0], "-test.v=test2json", short)
		cmd.Env, cmd.Stdout = append(os.Environ(), sampleVariable+"=1", "QUORUMLOCK_SLOW_TESTS="), r
		if err := cmd.Run(); err == nil {
			t.Fatal("the sample tests passed")
		}
	}
	// This is all that go test reports about a test that crashes the process.
	r.Write([]byte(`{"Action":"output","Package":"sample","Test":"TestCrashes","Output":"last words\n"}
{"Action":"fail","Package":"sample"}
{"Action":"output","Package":"sample","Test":"TestBesideAHang","Output":"panic: test timed out after 1s\n"}
{"Action":"output","Package":"sample","Test":"TestBesideAHang","Output":"the goroutines\n"}
{"Action":"pass","Package":"sample","Test":"TestBesideAHang"}
{"Action":"pass","Package":"sample","Test":"TestSecond","Elapsed":700}
{"Action":"pass","Package":"sample","Test":"TestFirst/parallel","Elapsed":900}
{"Action":"target","Output":"lint","Elapsed":61}
make says goodbye
`))
	r.summarize()

	got := out.String()
	rest := got
	for _, want := range []string{
		"make says hello\n", "got 1, want 2\n", "--- FAIL: TestWrong", "--- UNFINISHED: sample TestCrashes\n", "last words\n",
		"panic: test timed out after 1s\nthe goroutines\n", "make says goodbye\n",
		"Skipped tests: 1\n  sample TestNeedsDocker\n", ": no Docker engine\n", "check-all: 1\n",
		"61 s  lint\n", "900.0 s  sample TestFirst\n", "700.0 s  sample TestSecond\n",
		"Failed tests: 1\n  sample TestWrong\n",
	} {
		var found bool
		if _, rest, found = strings.Cut(rest, want); !found {
			t.Fatalf("%q is missing or out of order in:\n%s", want, got)
		}
	}
	const oneSkip = "Unexpectedly skipped tests: 1\n  sample TestNeedsDocker\n"
	for expected, want := range map[string]bool{"": true, "# sample TestNeedsDocker\n": true, "# why\nsample TestNeedsDocker\n": false} {
		out.Reset()
		if r.printUnexpectedSkips("skips", expected) != want || strings.HasPrefix(out.String(), oneSkip) != want {
			t.Errorf("with the list %q: got %q, want an unexpected skip: %t", expected, out.String(), want)
		}
	}
	out.Reset()
	r.wantsSlow = true
	if !r.printUnexpectedSkips("skips", "") || !strings.Contains(out.String(), "sample TestStatistical\n") {
		t.Errorf("in the slow tier: got %q, want the slow test too", out.String())
	}
	for _, unwanted := range []string{"nobody reads this", "takes long", `"Action"`} {
		if strings.Contains(got, unwanted) {
			t.Errorf("%q is in:\n%s", unwanted, got)
		}
	}
}
