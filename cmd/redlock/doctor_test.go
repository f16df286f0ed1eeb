package main

import (
	"strings"
	"testing"
)

// doctor warns of a list that looks like one URL with several hosts, but does not fail because of it.
func TestDoctorWarnsOfOneURL(t *testing.T) {
	inWorld(t, func(w *world) {
		const list = "redis://a,b,c?pool_size=1"
		w.expect(w.run("doctor", "-a", list), exitPass, "warning the addresses look like one URL", "&addr=", "problems: 0, warnings: 1")
		w.expect(w.run("doctor", "-a", list, "--json"), exitPass, `"check":"addresses","level":"warning"`)
		w.expect(w.run("doctor", "-a", "redis://a,b,c"), exitPass, "problems: 0, warnings: 0")
	})
}

// Every subcommand that shows the nodes says whether they are durable.
func TestDurableNodesAreShown(t *testing.T) {
	for _, flags := range [][]string{nil, {"--durable"}} {
		inWorld(t, func(w *world) {
			for _, subcommand := range []string{"init", "doctor", "status", "nodes"} {
				args := []string{subcommand}
				if subcommand == "init" {
					args = append(args, flags...)
				}
				if got := w.must(args...); strings.Contains(got, "durable") != (flags != nil) {
					w.Errorf("%s after init %s: got %s", subcommand, flags, got)
				}
			}
		}, flags...)
	}
}
