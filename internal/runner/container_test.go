package runner

import (
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

// Whatever global flags precede it, only the subcommand "run" counts, and the flags are kept.
func TestParseContainerRun(t *testing.T) {
	flags := [][]string{
		{"-D"}, {"--debug"}, {"--tls"}, {"--tlsverify"}, {"--tlsverify=false"}, {"--remote"}, {"-r"},
		{"-H", "unix:///run"}, {"-Hssh://host"}, {"-H=run"}, {"-Dl", "debug"}, {"-cr"}, {"-c", "run"},
		{"--context", "container"}, {"--context=run"}, {"--config", "-D"}, {"--root", "run"}, {"--log-level", ""},
	}
	clients := map[string]bool{"docker": true, "/usr/bin/docker": true, "./podman": true, "podman-remote": true, "docker-compose": false, "go": false}
	subcommands := map[string]bool{"run": true, "container run": true, "compose run": false, "exec run": false, "container exec run": false, "ps": false}

	random := testutil.Random(t)
	for range 100 {
		var globals []string
		for range random.IntN(4) {
			globals = append(globals, flags[random.IntN(len(flags))]...)
		}
		for client, isClient := range clients {
			for subcommand, isRun := range subcommands {
				before := slices.Concat([]string{client}, globals, strings.Fields(subcommand))
				argv := append(before, "--name", "run", "image", "run")

				got, end, ok := parseContainerRun(argv)
				if want := isClient && isRun; ok != want || (ok && (end != len(before) || !slices.Equal(got, globals))) {
					t.Fatalf("parseContainerRun(%q) = %q, %d, %t, want %q, %d, %t", argv, got, end, ok, globals, len(before), want)
				}
			}
		}

		if _, _, ok := parseContainerRun(slices.Concat([]string{"docker"}, globals, []string{"-H"})); ok {
			t.Fatalf("parseContainerRun finds a subcommand in %q", globals)
		}
	}
}

// The user's own --stop or --on-lost leaves the command as it is.
func TestContainerIsLeftToTheUser(t *testing.T) {
	for name, spec := range map[string]Spec{
		"stop":   {Signal: unix.SIGTERM, Stop: "docker stop report"},
		"signal": {Signal: unix.SIGTERM, KillAfter: -1},
		"warn":   {},
	} {
		spec.Argv = []string{"docker", "run", "image"}
		r := &run{Spec: spec}
		r.superviseContainer("docker")
		if r.Stop != spec.Stop || !slices.Equal(r.Argv, spec.Argv) {
			t.Errorf("%s: got the command %q and the --stop command %q", name, r.Argv, r.Stop)
		}
	}
}

func TestContainerGrace(t *testing.T) {
	for left, want := range map[time.Duration]time.Duration{6 * time.Second: 3 * time.Second, 1500 * time.Millisecond: 500 * time.Millisecond, time.Second: 0} {
		if got := containerGrace(left); got != want {
			t.Errorf("containerGrace(%v) = %v, want %v", left, got, want)
		}
	}
}
