package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
)

// addChaosHelp divides the help of redlock chaos among its page, the audit's page and two topics.
func addChaosHelp(cmd *cobra.Command) {
	topic := func(name string, builtIn bool, flags ...string) {
		addTopic(cmd, name, strings.Replace(page("topics/"+name), "{{PRESETS}}\n", presetsText(builtIn), 1), flags...)
	}
	topic("faults", false, "fault", "key", "first-fault", "seed", "variant", "defaults", "max-ttl", "deployment")
	topic("self-tests", true, slices.Concat([]string{"mix", "plain", "addr", "docker-label", "kill-cmd", "start-cmd"}, loginFlags)...)

	cmd.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		// The audit takes the place of a preset, so it has no command of its own.
		if cmd.Flags().Arg(0) != auditName || cmd.ArgsLenAtDash() == 0 {
			printPage(cmd, args)
			return
		}
		fmt.Fprintln(cmd.OutOrStdout(), withFlags(page("chaos-audit"), flagsOfTopic("", cmd)))
	})
}

// presetsText describes the presets that need the built-in clients, or the others.
func presetsText(builtIn bool) (text string) {
	for _, p := range chaos.Presets {
		if p.NeedsBuiltInClients() == builtIn {
			text += entry(fmt.Sprintf("    %-16s", p.Name), plain, p.About)
		}
	}
	return text
}
