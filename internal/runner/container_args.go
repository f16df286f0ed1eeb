package runner

import (
	"path/filepath"
	"slices"
	"strings"
)

// This file recognizes a command line that runs a new container.

// parseContainerRun reports whether argv runs a new container. If so, it returns the start of a command line
// that reaches the same engine, and the index of the argument after "run".
func parseContainerRun(argv []string) (client []string, end int, ok bool) {
	for end < len(argv) {
		start := end
		name := filepath.Base(argv[start])

		switch name {
		case "sudo", "env": // These select the engine, or grant access to it.
			end = skipFlags(argv, start+1, name)
			for end < len(argv) && strings.Contains(argv[end], "=") {
				end = skipFlags(argv, end+1, name)
			}
			client = append(client, argv[start:end]...)
		case "nice":
			end = skipFlags(argv, start+1, name)
		case "timeout":
			end = skipFlags(argv, start+1, name) + 1 // the duration
		case "docker", "podman", "podman-remote":
			globalsEnd := skipFlags(argv, start+1, "docker")
			end, ok = skipRun(argv, globalsEnd, name)
			return append(client, argv[start:globalsEnd]...), end, ok
		default:
			return nil, 0, false
		}
	}
	return nil, 0, false
}

// skipRun reports whether the client's subcommand at argv[i] runs a container, and returns the index after it.
func skipRun(argv []string, i int, client string) (end int, ok bool) {
	is := func(word string) bool { return i < len(argv) && argv[i] == word }
	switch {
	case is("container"):
		i++
	case is("compose") && client == "docker":
		i = skipFlags(argv, i+1, "compose")
	}
	return i + 1, is("run")
}

// skipFlags returns the index of the first argument from i on that is neither a flag of program nor its value.
func skipFlags(argv []string, i int, program string) int {
	for ; i < len(argv) && strings.HasPrefix(argv[i], "-"); i++ {
		if switchesOf[program].needsValue(argv[i]) {
			i++
		}
	}
	return min(i, len(argv))
}

// switches are a program's flags that take no separate value.
type switches struct{ short, long string }

var switchesOf = map[string]switches{
	"docker":  {"Dhrv", "debug help noout remote syslog tls tlsverify trace transient-store version"}, // and podman
	"compose": {"", "all-resources compatibility dry-run no-ansi verbose"},
	"env":     {"iv", "block-signal debug default-signal ignore-environment ignore-signal"},
	"nice":    {"0123456789", ""},
	"sudo":    {"ABbEHikNnPSs", "askpass background bell login no-update non-interactive preserve-env preserve-groups reset-timestamp set-home shell stdin"},
	"timeout": {"fpv", "foreground preserve-status verbose"},
}

// needsValue reports whether the argument after a flag is the flag's value.
func (s switches) needsValue(flag string) bool {
	if name, isLong := strings.CutPrefix(flag, "--"); isLong {
		return name != "" && !strings.Contains(name, "=") && !slices.Contains(strings.Fields(s.long), name)
	}
	return len(strings.TrimLeft(flag[1:], s.short)) == 1 // Otherwise any value is attached, as in -Hssh://host.
}
