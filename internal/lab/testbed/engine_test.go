package testbed

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// DOCKER_HOST wins over DOCKER_CONTEXT, which wins over the current context. None of the sockets
// exists, so the error shows which one was tried.
func TestEngineFollowsDockerContext(t *testing.T) {
	dir := t.TempDir()
	write := func(path, text string) {
		path = filepath.Join(dir, path)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	meta := func(name string) string {
		return fmt.Sprintf("contexts/meta/%x/meta.json", sha256.Sum256([]byte(name)))
	}
	write("config.json", `{"auths": {}, "currentContext": "colima"}`)
	for _, name := range []string{"colima", "rootless"} {
		write(meta(name), fmt.Sprintf(`{"Name": %q, "Endpoints": {"docker": {"Host": "unix://%s/%[1]s.sock"}}}`, name, dir))
	}
	write(meta("broken"), "{")
	write(meta("empty"), "{}")
	t.Setenv("DOCKER_CONFIG", dir)
	t.Setenv("DOCKER_URL", "")
	for _, c := range []struct{ host, context, want string }{
		{"", "", `/colima.sock (from the context "colima")`},
		{"", "rootless", `/rootless.sock (from the context "rootless")`},
		{"unix://" + dir + "/host.sock", "rootless", "/host.sock (from DOCKER_HOST)"},
		{"", "gone", `the context "gone" does not exist`},
		{"", "broken", `read the context "broken"`},
		{"", "empty", "has no Docker endpoint"},
	} {
		t.Setenv("DOCKER_HOST", c.host)
		t.Setenv("DOCKER_CONTEXT", c.context)
		_, err := engine(t.Context())
		if !errors.Is(err, ErrMissing) || !strings.Contains(err.Error(), c.want) || !strings.Contains(err.Error(), "set DOCKER_HOST") {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

// An engine on another host is not chosen by default. The check needs only its address.
func TestRemoteEngineIsNotChosen(t *testing.T) {
	for host, want := range map[string]error{
		"tcp://docker:2375": errRemoteEngine, "tcp://127.0.0.1:2375": nil, "tcp://localhost:2375": nil, "unix:///run/docker.sock": nil,
	} {
		t.Setenv("DOCKER_HOST", host)
		if err := checkLocalEngine(); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", host, err, want)
		}
	}
}

// In a dev container, the engine's socket is local but its published ports are not. This fake engine
// claims to run every container, and opens no port.
func TestEngineWithoutLocalPorts(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for a port for seconds")
	}
	fake := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		const log, stdout = "Ready to accept connections\n", 1
		switch {
		case strings.HasSuffix(r.URL.Path, "/logs"):
			w.Write(append([]byte{stdout, 0, 0, 0, 0, 0, 0, byte(len(log))}, log...))
		case strings.HasSuffix(r.URL.Path, "/containers/json"):
			fmt.Fprint(w, "[]")
		default:
			fmt.Fprint(w, `{"Id": "1", "ApiVersion": "1.41", "NetworkSettings": {}}`)
		}
	}))
	defer fake.Close()
	t.Setenv("DOCKER_HOST", strings.Replace(fake.URL, "http", "tcp", 1))
	if _, err := Start(t.Context(), Spec{Kind: Docker, Nodes: 1}); !errors.Is(err, errRemoteEngine) {
		t.Errorf("got %v", err)
	}
}
