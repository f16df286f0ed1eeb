package runner

import (
	"slices"
	"strings"
	"testing"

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
	subcommands := map[string]bool{"run": true, "container run": true, "exec run": false, "container exec run": false, "ps": false}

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
				if want := isClient && isRun; ok != want || (ok && (end != len(before) || !slices.Equal(got, before[:1+len(globals)]))) {
					t.Fatalf("parseContainerRun(%q) = %q, %d, %t, want %q, %d, %t", argv, got, end, ok, before[:1+len(globals)], len(before), want)
				}
			}
		}

		if _, _, ok := parseContainerRun(slices.Concat([]string{"docker"}, globals, []string{"-H"})); ok {
			t.Fatalf("parseContainerRun finds a subcommand in %q", globals)
		}
	}
}

// The label goes where the row has a ^. The command that kills the container keeps only the wrappers that it
// needs to reach the same engine.
func TestParseWrappedContainerRun(t *testing.T) {
	for line, want := range map[string]string{
		"timeout 1h docker run ^ image":                                     "docker",
		"/usr/bin/timeout -k 5 --signal INT --foreground 1h docker run ^ x": "docker",
		"timeout -vk5 --signal=INT -- 1h podman run ^ image":                "podman",
		"nice docker run ^ image":                                           "docker",
		"nice -10 nice -n -5 nice -n5 nice --adjustment 3 docker run ^ x":   "docker",
		"sudo docker run ^ image":                                           "sudo docker",
		"sudo -Eu docker -g docker A=1 -n -- docker -H x run ^ image":       "sudo -Eu docker -g docker A=1 -n -- docker -H x",
		"sudo --preserve-env --user docker docker run ^ image":              "sudo --preserve-env --user docker docker",
		"env -i -u docker - DOCKER_HOST=/run/docker docker run ^ image":     "env -i -u docker - DOCKER_HOST=/run/docker docker",
		"nice sudo timeout 1h env A=1 ./docker container run ^ image":       "sudo env A=1 ./docker",
		"docker compose run ^ service":                                      "docker",
		"sudo docker -c x compose -f run -p run --verbose run ^ service":    "sudo docker -c x",

		"docker compose exec service run":    "",
		"docker compose -f run up":           "",
		"podman compose run service":         "",
		"timeout 1h ssh host docker run x":   "",
		"timeout docker run image":           "",
		"sudo -u docker run image":           "",
		"env A=1 ./script docker run image":  "",
		"nice sh -c docker run image":        "",
		"sudo docker exec app docker run it": "",
	} {
		words := strings.Fields(line)
		wantEnd := slices.Index(words, "^")
		argv := slices.DeleteFunc(words, func(word string) bool { return word == "^" })

		client, end, ok := parseContainerRun(argv)
		if ok != (want != "") || (ok && (end != wantEnd || strings.Join(client, " ") != want)) {
			t.Errorf("parseContainerRun(%q) = %q, %d, %t, want %q, %d", argv, client, end, ok, want, wantEnd)
		}
		for length := range max(0, wantEnd) {
			if _, _, ok := parseContainerRun(argv[:length]); ok {
				t.Errorf("parseContainerRun finds a container in %q", argv[:length])
			}
		}
	}
}
