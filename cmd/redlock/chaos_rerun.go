package main

import (
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// This file writes the command line that repeats a chaos run.

// command returns the command that repeats a run, with its passwords hidden. An audit chooses the keys and the
// first fault of its runs, so those come from run instead of the flags.
func (f *chaosFlags) command(flags *pflag.FlagSet, preset string, run chaos.Config) string {
	words := strings.Fields("redlock chaos " + preset)
	flags.Visit(func(flag *pflag.Flag) {
		words = append(words, f.repeatFlag(flag, preset)...)
	})
	for _, key := range run.Keys {
		words = append(words, "--key", key)
	}
	if run.FirstFault > 0 {
		words = append(words, "--first-fault", run.FirstFault.String())
	}

	if len(f.cfg.Args) > 0 {
		words = append(words, "--")
		words = append(words, hideInCommand(f.cfg.Args)...)
	}

	for i, word := range words {
		words[i] = quoteForShell(word)
	}
	return strings.Join(words, " ")
}

// repeatFlag returns the words that pass a flag on to a repeated run of preset.
func (f *chaosFlags) repeatFlag(flag *pflag.Flag, preset string) (words []string) {
	var values []string
	switch flag.Name {
	case "json", "out", "key", "first-fault":
		return nil
	case "plain", "tls", "defaults":
		return []string{"--" + flag.Name + "=" + flag.Value.String()}
	case "fault":
		values = f.faults
	case "mix":
		values = f.mix
	case "skip":
		values = slices.DeleteFunc(slices.Clone(f.skip), func(name string) bool {
			return preset != auditName && !slices.Contains(runChecks, name)
		})
	case "addr":
		for _, addr := range f.reach.settings.Addrs {
			values = append(values, hideInAddress(addr))
		}
	case "kill-cmd", "start-cmd":
		values = []string{hideInScript(flag.Value.String())}
	default:
		values = []string{flag.Value.String()}
	}

	for _, value := range values {
		words = append(words, "--"+flag.Name, value)
	}
	return words
}

// plainWord matches a word that both sh and zsh take literally. zsh expands a leading = to a program's path.
var plainWord = regexp.MustCompile(`^[\pL\pN_@%+:,./-][\pL\pN_@%+:,./=-]*$`)

func quoteForShell(word string) string {
	if plainWord.MatchString(word) {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}

// argument matches one shell word as command quotes it, along with a flag that precedes it.
var argument = regexp.MustCompile(`(--[a-z-]+ )?('[^']*'|\\'|[^ '])+`)

func rerunText(command string) string { return commandText("rerun  ", command) }

// commandText wraps a command with backslashes, so that it fits the terminal and can still be pasted.
func commandText(label, command string) (text string) {
	const continued = " \\"
	line := label
	for _, word := range argument.FindAllString(command, -1) {
		if len(line+" "+word+continued) > report.TerminalWidth {
			text += line + continued + "\n"
			line = strings.Repeat(" ", len(label)+2)
		}
		line += " " + word
	}
	return text + line + "\n"
}
