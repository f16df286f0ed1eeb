package main

import (
	"flag"
	"fmt"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
)

var galleryRuns = flag.Int("gallery", 1, "how many times TestGallery runs each service")

// gallery lists the variants in which each bug can do harm. row identifies the bug in the table at the
// top of docs/chaos.md.
var gallery = []struct {
	bug, row string
	variants []string
}{
	{"no-fencing", "fencing tokens", []string{"-hold 5ms", "-hold 5s", "-hold 5ms -leader", "-hold 5s -leader",
		"-hold 300ms -total-only"}},
	{"ignores-context", "ignores its context", []string{"-hold 5s", "-hold 5s -leader", "-hold 5s -one-process"}},
	{"ignores-error", "ignores the error", []string{"-hold 5ms", "-hold 5s", "-hold 5ms -leader", "-hold 5s -one-process"}},
	{"skips-lock", "ErrNoQuorum", []string{"-hold 1s -wait 10s", "-hold 5s -leader", "-hold 5ms -one-process"}},
	{"keeps-leading", "keeps leading", []string{"-leader", "-hold 5ms -leader", "-hold 5s -leader -one-process"}},
}

// Under the preset that the manual names, no buggy service passes and no fixed twin fails. At least
// nine runs in ten reach the right verdict, rather than being inconclusive.
func TestGallery(t *testing.T) {
	program := buildGallery(t)
	manual := read(t, "../../docs/chaos.md")
	slots := make(chan struct{}, 8) // the runs mostly sleep
	var all sync.WaitGroup
	defer all.Wait()
	for _, g := range gallery {
		presets := regexp.MustCompile(`(?m)^\| .*` + g.row + ".* \\| `(.*)` \\| `?(.*?)`? \\|$").FindStringSubmatch(manual)
		if presets == nil {
			t.Fatalf("docs/chaos.md names no preset for %s", g.bug)
		}
		for _, variant := range g.variants {
			preset, length := presets[1], "10s"
			if strings.Contains(variant, "-one-process") {
				preset = presets[2]
			}
			if strings.Contains(variant, "-hold") && strings.Contains(variant, "-leader") && strings.HasSuffix(preset, "-holder") {
				length = "20s" // the manual asks for 10 s for each kind of key
			}
			// Resumed work races its canceled context to the write, and loses up to one time in six.
			if g.bug == "no-fencing" && strings.Contains(variant, "-hold 5s") {
				length = "60s" // the manual asks for a minute
			}
			if preset == "kill-majority" {
				length = "15s" // enough for a wait of 10 s
			}
			for twin, want := range map[string]int{"": exitFail, " -fixed": exitPass} {
				service := g.bug + " " + variant + twin
				args := strings.Fields(fmt.Sprintf("chaos %s --nodes process:3 -- %s -for %s -bug %s", preset, program, length, service))
				all.Go(func() {
					t.Run(service, func(t *testing.T) { runGallery(t, slots, args, want) })
				})
			}
		}
	}
}

func runGallery(t *testing.T, slots chan struct{}, args []string, want int) {
	codes := map[int]int{}
	for runs, retries := 0, 0; runs < *galleryRuns; {
		cmd := exec.Command("redlock", args...)
		cmd.Dir = t.TempDir()
		// Linux divides CPU time among sessions, and each service has its own. If all runs shared one, their
		// proxies and nodes together would get no more than a single service.
		cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
		slots <- struct{}{}
		out, _ := cmd.CombinedOutput()
		<-slots
		code := cmd.ProcessState.ExitCode()
		if code == exitFail && !strings.Contains(string(out), "corrupted: ") {
			t.Errorf("the service failed for another reason than its bug:\n%s", out)
		} else if code != want {
			t.Logf("got exit code %d, want %d:\n%s", code, want, out)
		}
		// On an overloaded machine, every fault can miss a hold of 5 ms. That is within the one run in
		// ten that may be inconclusive, which a single run cannot express.
		if code == exitUnknown && *galleryRuns == 1 && retries < 2 {
			retries++
			t.Log("inconclusive: trying again")
			continue
		}
		runs++
		codes[code]++
	}
	t.Logf("%s under %s: %d passed, %d failed, %d inconclusive", path.Base(t.Name()), args[1], codes[exitPass], codes[exitFail], codes[exitUnknown])
	if wrong := *galleryRuns - codes[want] - codes[exitUnknown]; wrong > 0 || codes[want]*10 < *galleryRuns*9 {
		t.Errorf("%d of %d runs reached the right verdict, and %d the wrong one", codes[want], *galleryRuns, wrong)
	}
}

// buildGallery returns the path of the gallery's program. It is statically linked.
func buildGallery(t *testing.T) string {
	t.Helper()
	needRedisServer(t)
	program := filepath.Join(t.TempDir(), "gallery")
	if out, err := exec.Command("env", "CGO_ENABLED=0", "go", "build", "-o", program, "../../internal/lab/gallery").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return program
}

func needRedisServer(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("runs for seconds of real time")
	}
	if _, err := exec.LookPath("redis-server"); err != nil {
		t.Skip(err)
	}
}
