package docs

import (
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// This file checks that the commands in the manual and in the help pages can be pasted at the prompt of
// zsh, the default shell on a Mac, as well as at bash's. Other tests run them, but only as scripts.

var (
	shellBlock = regexp.MustCompile("(?ms)^ *```(sh|bash|shell|console)\n(.*?)^ *```")
	// prompted matches a command after a prompt, with its continuation lines.
	prompted = regexp.MustCompile(`(?m)^ *\$ ((?:.*\\\n)*.*)`)
	// indentedCommand matches a command in a help page that has no prompt.
	indentedCommand = regexp.MustCompile(`(?m)^    ((?:redlock |\w+=|until |export )(?:.*\\\n)*.*)`)
	// synopsis matches the parts of a help page that describe a syntax instead of showing a command.
	synopsis = regexp.MustCompile(`(?m)^Usage:\n(?:    .*\n)*|^    redlock .*\[[A-Z-].*`)
)

func TestCommandsCanBePasted(t *testing.T) {
	checked := 0
	eachFile(t, func(file, text string) {
		for _, commands := range commandsIn(filepath.ToSlash(file), text) {
			checked++
			if why := whyNotPastable(commands); why != "" {
				t.Errorf("%s: %s:\n%s", file, why, commands)
			}
		}
	})
	if checked < 100 {
		t.Errorf("found only %d commands", checked)
	}
}

// commandsIn returns the texts in a file that a reader would paste at a prompt.
func commandsIn(file, text string) (commands []string) {
	addMatches := func(pattern *regexp.Regexp, text string) {
		for _, match := range pattern.FindAllStringSubmatch(text, -1) {
			commands = append(commands, match[1])
		}
	}

	switch {
	case strings.HasPrefix(file, root+"/cmd/redlock/help/"):
		addMatches(prompted, text)
		addMatches(indentedCommand, synopsis.ReplaceAllString(text, ""))
	case strings.HasSuffix(file, ".md"):
		for _, block := range shellBlock.FindAllStringSubmatch(text, -1) {
			language, code := block[1], block[2]
			isScript := strings.HasPrefix(strings.TrimSpace(code), "#!") // The reader saves it as a file.
			if language == "console" {
				addMatches(prompted, code)
			} else if !isScript {
				commands = append(commands, code)
			}
		}
	}
	return commands
}

var (
	// quoted matches an escaped character, or a string in quotes.
	quoted = regexp.MustCompile(`(?s)\\.|'[^']*'|"(?:\\.|[^"\\])*"`)
	// notAPattern matches the syntax in which *, ?, [, # and ! have the same meaning in both shells.
	notAPattern = regexp.MustCompile(`\$[#?*!]|\$\{[^}]*\}|\$\(\(.*?\)\)|\[\[? `)
)

// pitfalls are what an interactive zsh treats differently from a script in sh.
var pitfalls = []struct {
	pattern        *regexp.Regexp
	inDoubleQuotes bool // double quotes are no protection
	why            string
}{
	{regexp.MustCompile(`(^|[\s;])#`), false, "zsh passes a comment as arguments, so move it to the text"},
	{regexp.MustCompile(`[*?[]`), false, "zsh fails if a pattern matches no file, so quote it"},
	{regexp.MustCompile(`\s=\w`), false, "zsh replaces =NAME with the path of a command, so quote it"},
	{regexp.MustCompile(`\bin \$\w`), false, "zsh does not split a variable into words, so list them"},
	{regexp.MustCompile(`(^|[\s;])(status|path)=`), false, "zsh reserves this variable, so rename it"},
	{regexp.MustCompile(`![^\s="]`), true, "both shells expand ! from the history, so use single quotes"},
	{regexp.MustCompile(`\$\w+(\[|:[a-zA-Z])`), true, "zsh reads a subscript or a modifier here, so write ${NAME}"},
}

// whyNotPastable returns the first pitfall in commands, or "" if there is none.
func whyNotPastable(commands string) string {
	for _, pitfall := range pitfalls {
		exposed := quoted.ReplaceAllStringFunc(commands, func(s string) string {
			if pitfall.inDoubleQuotes && s[0] == '"' {
				return s
			}
			return "_"
		})
		if pitfall.pattern.MatchString(notAPattern.ReplaceAllString(exposed, "_")) {
			return pitfall.why
		}
	}
	return ""
}

func TestWhyNotPastable(t *testing.T) {
	for commands, isPastable := range map[string]bool{
		"make demo   # watch":                   false,
		"# watch\nmake demo":                    false,
		"make demo # it's the demo, isn't it":   false,
		"redlock list orders/*":                 false,
		"redlock doctor -a redis://h?db=1":      false,
		"jq .nodes[0]":                          false,
		"echo =ls":                              false,
		"for h in $HOSTS; do echo $h; done":     false,
		"status=$?":                             false,
		`echo "done!now"`:                       false,
		`echo "$HOST:http"`:                     false,
		`redlock list 'orders/*' "a?" \* '#'`:   true,
		`[ $# -gt 0 ] && ! false; echo $? $!`:   true,
		`echo "$HOST:$PORT" ${HOST#a} $((2*3))`: true,
	} {
		if why := whyNotPastable(commands); (why == "") != isPastable {
			t.Errorf("%s: got %q, want pastable to be %t", commands, why, isPastable)
		}
	}
}
