package testbed

import (
	"crypto/sha256"
	"errors"
	"fmt"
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
