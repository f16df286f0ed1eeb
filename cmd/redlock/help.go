package main

import (
	"cmp"
	"embed"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file prints the help pages and the help topics. A subcommand's page contains what most users
// need, and a topic contains the details of one subject, with the flags that belong to it.

//go:embed help
var pages embed.FS

// flagsMark is the placeholder for the flags in a page or a topic.
const flagsMark = "Flags:\n{{FLAGS}}"

// Flag annotations.
const (
	titleKey = "title" // the title of the flag's group
	topicKey = "topic" // the topic that lists the flag, unless the subcommand's page does
)

// page returns the text of help/NAME.txt, or "" for cobra's built-in subcommands.
func page(name string) string {
	text, _ := pages.ReadFile("help/" + name + ".txt") // the tests read every page and topic
	return string(text)
}

// group adds flags that are listed under their own title on the help page.
func group(flags *pflag.FlagSet, title string, define func(flags *pflag.FlagSet)) {
	own := pflag.NewFlagSet(title, pflag.ContinueOnError)
	own.SortFlags = false
	define(own)
	own.VisitAll(func(flag *pflag.Flag) { flag.Annotations = map[string][]string{titleKey: {title}} })
	flags.SortFlags = false
	flags.AddFlagSet(own)
}

// addTopic makes redlock help NAME print text, and moves the named flags from cmd's page to the
// flagsMark in that text. Subcommands may share a topic. The page must refer to it.
func addTopic(cmd *cobra.Command, name, text string, flags ...string) {
	if cmd.Annotations == nil {
		cmd.Annotations = make(map[string]string)
	}
	cmd.Annotations[name] = text
	for _, flag := range flags {
		if err := cmd.Flags().SetAnnotation(flag, topicKey, []string{name}); err != nil {
			panic(err)
		}
	}
}

// topics returns the text of every topic of root's subcommands, by name.
func topics(root *cobra.Command) map[string]string {
	all := make(map[string]string)
	for _, cmd := range root.Commands() {
		maps.Copy(all, cmd.Annotations)
	}
	return all
}

func newHelp(root *cobra.Command) *cobra.Command {
	return &cobra.Command{
		Use:   "help [SUBCOMMAND | TOPIC]",
		Short: "Show help for a subcommand or a topic",
		RunE: func(cmd *cobra.Command, args []string) error {
			if subcommand, _, _ := root.Find(args); subcommand != root || len(args) == 0 {
				return subcommand.Help()
			}
			text, ok := topics(root)[args[0]]
			if !ok {
				return root.RunE(root, args)
			}
			fmt.Fprintln(cmd.OutOrStdout(), withFlags(text, flagsOfTopic(args[0], root.Commands()...)))
			return nil
		},
		ValidArgsFunction: func(_ *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
			names := slices.Sorted(maps.Keys(topics(root)))
			for _, cmd := range root.Commands() {
				if cmd.IsAvailableCommand() {
					names = append(names, cmd.Name())
				}
			}
			if len(args) > 0 {
				names = nil
			}
			return names, cobra.ShellCompDirectiveNoFileComp
		},
	}
}

func printPage(cmd *cobra.Command, _ []string) {
	cmd.InitDefaultHelpFlag() // Some pages have no other flag, and cobra adds it only to the subcommand that it runs.
	text := cmp.Or(cmd.Long, page(cmd.Name()))
	if !strings.Contains(text, flagsMark) { // a subcommand without a page, such as cobra's own
		fmt.Fprintf(cmd.OutOrStdout(), "%s.\n\n%s", cmd.Short, cmd.UsageString())
		return
	}
	fmt.Fprintln(cmd.OutOrStdout(), withFlags(text, flagsOfTopic("", cmd)))
}

// flagsOfTopic returns the flags that cmds list under a topic, or on their own pages if topic is
// empty. A flag that several of them have is returned once.
func flagsOfTopic(topic string, cmds ...*cobra.Command) (flags []*pflag.Flag) {
	for _, cmd := range cmds {
		cmd.LocalFlags().VisitAll(func(flag *pflag.Flag) {
			listed := slices.ContainsFunc(flags, func(f *pflag.Flag) bool { return f.Name == flag.Name })
			if !listed && strings.Join(flag.Annotations[topicKey], "") == topic {
				flags = append(flags, flag)
			}
		})
	}
	return flags
}

// withFlags replaces the flagsMark in text with the help for flags, by group and in the given order.
func withFlags(text string, flags []*pflag.Flag) string {
	var groups []*pflag.FlagSet
	for _, flag := range flags {
		if flag.Name == "help" && len(groups) > 0 {
			continue
		}

		title := cmp.Or(strings.Join(flag.Annotations[titleKey], ""), "Flags")
		at := slices.IndexFunc(groups, func(g *pflag.FlagSet) bool { return g.Name() == title })
		if at < 0 {
			at = len(groups)
			groups = append(groups, pflag.NewFlagSet(title, pflag.ContinueOnError))
			groups[at].SortFlags = false
		}
		groups[at].AddFlag(flag)
	}

	list := ""
	for _, g := range groups {
		list += g.Name() + ":\n" + g.FlagUsagesWrapped(report.TerminalWidth) + "\n"
	}
	return strings.TrimSpace(strings.Replace(text, flagsMark, strings.TrimSpace(list), 1))
}
