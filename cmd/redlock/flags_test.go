package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"
)

// If the engine responds but runs no containers, a subcommand falls back unless it was told to use Docker.
func TestFallbackFromDocker(t *testing.T) {
	t.Parallel()
	engine := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case strings.HasSuffix(r.URL.Path, "/containers/create"):
			http.Error(w, `{"message": "denied by policy"}`, http.StatusForbidden)
		case strings.HasSuffix(r.URL.Path, "/containers/json"):
			fmt.Fprint(w, "[]")
		default:
			fmt.Fprint(w, `{"ApiVersion": "1.41"}`)
		}
	}))
	defer engine.Close()

	for line, fallsBack := range map[string]bool{
		"bench --nodes 1 --workers 1 --duration 100ms":        true,
		"chaos no-faults --nodes 1 -- redlock run k -- true":  true,
		"chaos audit --nodes 1 -- true":                       true,
		"bench --nodes docker:1 --workers 1 --duration 100ms": false,
		"demo --nodes docker":                                 false,
	} {
		cmd := exec.Command("redlock", strings.Fields(line)...)
		cmd.Dir = t.TempDir()
		cmd.Env = append(os.Environ(), "DOCKER_HOST=tcp://"+engine.Listener.Addr().String())
		out, err := cmd.CombinedOutput()

		text := string(out)
		ran := err == nil || strings.Contains(text, "index.html")
		if ran != fallsBack || strings.Count(text, "denied by policy") != 1 || strings.Contains(text, "--nodes docker") {
			t.Errorf("%s: got %v:\n%s", line, err, text)
		}
	}
}
