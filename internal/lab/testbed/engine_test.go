package testbed

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ory/dockertest/v3"
	"github.com/ory/dockertest/v3/docker"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/timing"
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

// fakeEngine claims to run every container, and opens no port.
type fakeEngine struct {
	log   string // of every container
	exits bool   // every container exits at once
	info  string // the reply to /info
	// refusal, if set, makes pulls fail. It is sent as progress, as Podman does.
	refusal string

	mu       sync.Mutex // guards the fields below
	hasImage bool
	pulls    []string // the user or identity token of each pull
	tag      string   // of the last pull
	created  []docker.Config
}

// serve makes e the engine of a test, which must not be parallel.
func (e *fakeEngine) serve(t *testing.T) {
	server := httptest.NewServer(e)
	t.Cleanup(server.Close)
	t.Setenv("DOCKER_HOST", "tcp://"+server.Listener.Addr().String())
	t.Setenv("QUORUMLOCK_REDIS_IMAGE", "images.test/redis:8")
}

func (e *fakeEngine) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	e.mu.Lock()
	defer e.mu.Unlock()

	is := func(suffix string) bool { return strings.HasSuffix(r.URL.Path, suffix) }
	switch {
	case is("/logs"):
		const stdout = 1
		w.Write(append([]byte{stdout, 0, 0, 0, 0, 0, 0, byte(len(e.log))}, e.log...))
	case is("/containers/json"):
		fmt.Fprint(w, "[]")
	case is("/info"):
		fmt.Fprint(w, e.info)
	case is("/kill") && e.exits:
		http.Error(w, "container state improper", http.StatusInternalServerError)
	case strings.Contains(r.URL.Path, "/images/") && is("/json") && !e.hasImage:
		http.NotFound(w, r)
	case is("/images/create") && e.refusal != "":
		fmt.Fprintln(w, e.refusal)
	case is("/images/create"):
		var login docker.AuthConfiguration
		text, _ := base64.URLEncoding.DecodeString(r.Header.Get("X-Registry-Auth"))
		_ = json.Unmarshal(text, &login)
		e.pulls = append(e.pulls, cmp.Or(login.IdentityToken, login.Username))
		e.tag = r.FormValue("tag")
		e.hasImage = true
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, `{"status": "Pull complete"}`)
	case is("/containers/create"):
		var config docker.Config
		_ = json.NewDecoder(r.Body).Decode(&config)
		e.created = append(e.created, config)
		fallthrough
	default:
		fmt.Fprintf(w, `{"Id": "1", "ApiVersion": "1.41", "NetworkSettings": {}, "State": {"Running": %t}}`, !e.exits)
	}
}

// In a dev container, the engine's socket is local but its published ports are not.
func TestEngineWithoutLocalPorts(t *testing.T) {
	(&fakeEngine{log: "Ready to accept connections\n"}).serve(t)
	defer func(usual, optional time.Duration) { portPatience, optionalPortPatience = usual, optional }(portPatience, optionalPortPatience)
	portPatience, optionalPortPatience = 0, 0

	for _, optional := range []bool{false, true} {
		_, err := Start(t.Context(), Spec{Kind: Docker, Nodes: 1, Optional: optional})
		_, fallsBack := errors.AsType[*NoContainersError](err)
		advises := strings.Contains(fmt.Sprint(err), "--nodes process")
		if !errors.Is(err, errRemoteEngine) || !errors.Is(err, ErrMissing) || fallsBack != optional || advises == optional {
			t.Errorf("optional %t: got %v", optional, err)
		}
	}
}

// A VM's forwarder may accept connections long before it relays them, which is no reason to fall back early.
func TestEngineWithSlowForwarder(t *testing.T) {
	(&fakeEngine{log: "Ready to accept connections\n"}).serve(t)
	pool, err := engine(t.Context())
	testutil.Must(t, err)
	forwarder, err := net.Listen("tcp", "127.0.0.1:0")
	testutil.Must(t, err)
	defer forwarder.Close()

	c := &container{pool: pool, id: "1", run: &dockertest.RunOptions{}, port: forwarder.Addr().(*net.TCPAddr).Port, patience: 0}
	respondLate := func(ctx context.Context) error {
		timing.Sleep(ctx, 700*time.Millisecond) // two checks
		return ctx.Err()
	}
	if err := c.awaitAnswer(t.Context(), respondLate); err != nil {
		t.Error(err)
	}
}

// A container that exits is a failure, not a reason to skip a test, and the error quotes its log.
func TestContainerExits(t *testing.T) {
	(&fakeEngine{log: "Bad directive\nAborting\n", exits: true}).serve(t)
	_, err := Start(t.Context(), Spec{Kind: Docker, Nodes: 1})
	if !strings.Contains(fmt.Sprint(err), "Bad directive") || strings.Contains(fmt.Sprint(err), "improper") || errors.Is(err, ErrMissing) {
		t.Errorf("got %v", err)
	}
}

// Erasing a node replaces its container, but not its log.
func TestLogOutlivesItsContainer(t *testing.T) {
	(&fakeEngine{log: "started\n"}).serve(t)
	newBackend, err := (&Bed{dir: t.TempDir()}).prepareContainers(t.Context(), Spec{})
	testutil.Must(t, err)
	b, err := newBackend(1, setup{})
	testutil.Must(t, err)

	for range 3 {
		testutil.Must(t, b.start(t.Context(), Forget))
		b.(*container).wasReached = true
	}
	if got, err := (&Node{backend: b}).Log(t.Context()); got != strings.Repeat("started\n", 3) {
		t.Errorf("got %q and %v, want the logs of three containers", got, err)
	}
}

// On a rootless engine, only a container's root can use the user's files.
func TestRootlessEngine(t *testing.T) {
	if !Sentinel.RunsInDocker() {
		t.Skip("requires Linux")
	}
	for _, info := range []string{`{"SecurityOptions": ["name=seccomp", "name=rootless"]}`, `{"Rootless": true}`} {
		engine := &fakeEngine{exits: true, info: info}
		engine.serve(t)
		_, err := Start(t.Context(), Spec{Kind: Docker, Layout: Sentinel})

		engine.mu.Lock()
		isRoot := func(c docker.Config) bool { return c.User == "0:0" && slices.Equal(c.Entrypoint, []string{""}) }
		if !slices.ContainsFunc(engine.created, isRoot) {
			t.Errorf("%s: got %+v and %v, want root without an entrypoint", info, engine.created, err)
		}
		engine.mu.Unlock()
	}
}

// A server that rewrites its configuration file must not get the modules that the Redis 8 image's entrypoint adds.
func TestConfiguredServerBypassesTheEntrypoint(t *testing.T) {
	c := &container{run: new(dockertest.RunOptions)}
	testutil.Must(t, c.configure(Spec{Layout: Sentinel}, setup{conf: "timeout 0\n"}, filepath.Join(t.TempDir(), "server")))
	if !slices.Equal(c.run.Entrypoint, []string{""}) {
		t.Errorf("got the entrypoint %q, want an empty one", c.run.Entrypoint)
	}
}

// All nodes share one pull, which uses the user's login and shows its progress, with or without the docker command.
func TestPull(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) {
		testutil.Must(t, os.MkdirAll(filepath.Join(dir, filepath.Dir(name)), 0o700))
		testutil.Must(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o700))
	}
	login := func(user string) string { return base64.StdEncoding.EncodeToString([]byte(user + ":secret")) }
	write("config.json", fmt.Sprintf(`{"credHelpers": {"helped.test": "token", "broken.test": "missing"}, "auths": {
		"images.test": {"auth": %q}, "https://index.hub.test/v1/": {"auth": %q}, "https://url.test:5000/v2/": {"auth": %q},
		"token.test": {"auth": %[1]q, "identitytoken": "stored token"}}}`, login("dev"), login("hub"), login("url")))
	write("helper/docker-credential-token", "#!/bin/sh\n"+`echo '{"Username": "<token>", "Secret": "helper token"}'`)
	write("podman/docker", "#!/bin/sh\necho short name did not resolve >&2\nexit 125\n")
	t.Setenv("DOCKER_CONFIG", dir)
	t.Setenv("HOME", dir)

	digest := "sha256:" + strings.Repeat("a", 64)
	for _, c := range []struct{ path, image, user string }{
		{os.Getenv("PATH"), "images.test/redis:8", "dev"},
		{filepath.Join(dir, "podman"), "redis:8", "hub"},
		{filepath.Join(dir, "helper"), "helped.test/redis:8", "helper token"},
		{"", "images.test/redis:8", "dev"},
		{"", "images.test/redis@" + digest, "dev"},
		{"", "images.test/redis:8@" + digest, "dev"},
		{"", "redis:8", "hub"},
		{"", "acme/redis:8", "hub"},
		{"", "hub.test/library/redis:8", "hub"},
		{"", "index.hub.test/library/redis:8", "hub"},
		{"", "url.test:5000/redis:8", "url"},
		{"", "token.test/redis:8", "stored token"},
		{"", "url.test/redis:8", ""},
		{"", "broken.test/redis:8", ""},
		{"", "other.test/redis:8", ""},
		{"", "localhost/redis:8", ""},
	} {
		t.Setenv("PATH", c.path)
		engine := &fakeEngine{exits: true, info: `{"IndexServerAddress": "https://index.hub.test/v1/"}`}
		engine.serve(t)
		t.Setenv("QUORUMLOCK_REDIS_IMAGE", c.image)

		var log strings.Builder
		_, err := Start(t.Context(), Spec{Kind: Docker, Nodes: 3, Progress: func(format string, args ...any) { fmt.Fprintf(&log, format, args...) }})
		engine.mu.Lock()
		if !slices.Equal(engine.pulls, []string{c.user}) || !strings.Contains(log.String(), "Pull complete") {
			t.Errorf("%+v: got pulls by %q, the progress %q, and %v", c, engine.pulls, &log, err)
		}
		if !strings.HasSuffix(c.image, engine.tag) {
			t.Errorf("%+v: got the tag %q", c, engine.tag)
		}
		engine.mu.Unlock()
	}
}

// Falling back would test another Redis than the one that the user has named.
func TestFailedPullDoesNotFallBack(t *testing.T) {
	(&fakeEngine{refusal: "manifest unknown"}).serve(t)
	dir := t.TempDir()
	t.Setenv("PATH", dir)
	testutil.Must(t, os.WriteFile(filepath.Join(dir, "docker"), []byte("#!/bin/sh\necho no such image >&2\nexit 1\n"), 0o700))

	_, err := Start(t.Context(), Spec{Kind: Docker, Nodes: 1, Optional: true})
	if _, fallsBack := errors.AsType[*NoContainersError](err); fallsBack || !strings.Contains(fmt.Sprint(err), "no such image") {
		t.Errorf("got %v, and fallsBack is %t", err, fallsBack)
	}
}
