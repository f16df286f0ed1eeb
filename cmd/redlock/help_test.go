package main

import (
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Every help page has the same sections and fits in 80 columns.
func TestPages(t *testing.T) {
	var check func(verb *cobra.Command, parts ...string)
	check = func(verb *cobra.Command, parts ...string) {
		if verb.Hidden {
			return
		}
		var out strings.Builder
		verb.SetOut(&out)
		if err := verb.Help(); err != nil {
			t.Fatal(err)
		}
		rest := out.String()
		for _, part := range parts {
			_, after, found := strings.Cut(rest, part)
			if !found {
				t.Errorf("%s: got no %q after what must come before it", verb.CommandPath(), part)
				break
			}
			rest = after
		}
		checkLayout(t, verb.CommandPath(), out.String())
		for _, sub := range verb.Commands() {
			check(sub, "Usage:\n")
		}
	}
	for _, verb := range newRoot().Commands() {
		parts := []string{"Usage:\n    redlock " + verb.Name(), "\nExit codes:\n    0", "\nExample:\n    $ redlock " + verb.Name()}
		if verb.Name() == "completion" || verb.Name() == "help" { // built into cobra
			parts = []string{"Usage:\n"}
		}
		check(verb, parts...)
	}
}

// The pages of bench, run and status fit on one screen, like those of chaos.
func TestPagesAreShort(t *testing.T) {
	for _, verb := range []string{"bench", "run", "status"} {
		if lines := strings.Count(help(t, verb), "\n"); lines > 60 {
			t.Errorf("%s: got %d lines, want at most 60: move something to a topic", verb, lines)
		}
	}
}

// The main page lists every topic, and no subcommand hides one by having the same name.
func TestTopics(t *testing.T) {
	root := newRoot()
	checkLayout(t, "redlock", help(t))
	for name := range topics(root) {
		if verb, _, _ := root.Find([]string{name}); verb != root {
			t.Errorf("topic %s has the name of a subcommand", name)
		}
		if _, list, _ := strings.Cut(help(t), "\nHelp topics:"); !strings.Contains(list, "\n    "+name+" ") {
			t.Errorf("redlock help does not list the topic %s", name)
		}
		checkLayout(t, name, help(t, name))
	}
}

// Every flag is listed on its subcommand's page, or in a topic that the page refers to.
func TestEveryFlagIsDocumented(t *testing.T) {
	for _, verb := range newRoot().Commands() {
		if verb.Hidden {
			continue
		}
		text := help(t, verb.Name())
		for _, reference := range regexp.MustCompile(`redlock\s+help\s+([a-z-]+)`).FindAllStringSubmatch(text, -1) {
			text += help(t, reference[1])
		}
		verb.Flags().VisitAll(func(flag *pflag.Flag) {
			if !flag.Hidden && !regexp.MustCompile(`(?m)^  (-\w,|   ) --`+flag.Name+`[ \[]`).MatchString(text) {
				t.Errorf("%s: neither the page nor its topics list --%s", verb.CommandPath(), flag.Name)
			}
		})
	}
}

// help returns what redlock help prints for args.
func help(t *testing.T, args ...string) string {
	t.Helper()
	code, text := output(t, t.Context(), append([]string{"help"}, args...)...)
	if code != exitPass || strings.TrimSpace(text) == "" {
		t.Errorf("redlock help %s: got exit code %d and %q", strings.Join(args, " "), code, text)
	}
	return text
}

// checkLayout checks that a page or a topic fits in 80 columns, and has no placeholder or gap left.
func checkLayout(t *testing.T, name, text string) {
	t.Helper()
	for _, gap := range []string{"\n\n\n", "(default )", "(default [])"} {
		if strings.Contains(text, gap) {
			t.Errorf("%s: contains %q", name, gap)
		}
	}
	for line := range strings.Lines(text) {
		if utf8.RuneCountInString(strings.TrimRight(line, "\n")) > report.TerminalWidth {
			t.Errorf("%s: wider than %d columns: %s", name, report.TerminalWidth, line)
		}
		if strings.Contains(line, "{{") {
			t.Errorf("%s: placeholder left: %s", name, line)
		}
	}
}
