package main

import (
	"regexp"
	"slices"
	"strings"
)

// This file hides the common forms of passwords in a command line, because people share the reports that contain it.
// Whatever is removed is replaced with a mark. Hiding too much is therefore visible, and the lesser evil.

const hiddenMark = "***"

const (
	// secretName matches the name of a variable, flag or parameter that takes a secret, but not password_file.
	secretName = `(?i:[\w.-]*(?:password|passwd|passphrase|pwd|secret|token|requirepass|masterauth|(?:api|access|secret)[_-]?key(?:_base)?)` +
		`|(?:[\w.-]*[_.-]|pg|db)?(?:pass|pw|auth))`
	// secretWord captures one shell word, or one value in a query or a connection string.
	secretWord = `((?:'[^']*'|"[^"]*"|\$\([^)]*\)|\\.|[^\s&;])+)`
	// laterWord skips to another argument of the same command.
	laterWord = `\b[^\n;|&]*?\s`
)

// secretForms match secrets within an argument. The group that takes part in a match is the secret.
var secretForms = []*regexp.Regexp{
	regexp.MustCompile(`://[^\s/?#:]*:([^\s/?#]+)@`), // scheme://user:SECRET@host
	// The same with a special character in the secret, unless the text looks like a host, a port and a path.
	regexp.MustCompile(`://(?:[^\s/?#:\[]*:(\d*[^\s\d/?#,@$][^\s@]*|[/?#][^\s@]*)|:([^\s@]+))@`),
	regexp.MustCompile(`://([^\s/?#:]+)@[^\s/?#@]*(?:$|[\s/?#,'"])`),     // scheme://SECRET@host
	regexp.MustCompile(`(?:^|[\s='",])[\w.@-]*:([^\s/]\S*)@[\w.-]+[(/]`), // user:SECRET@tcp(host), as for MySQL
	regexp.MustCompile(`(?:^|[\s='",])[\w.-]*:([^\s/,][^\s,]*)@`),        // user:SECRET@host
	regexp.MustCompile(`(?:^|[^\w.-])` + secretName + `=` + secretWord),  // PGPASSWORD=SECRET
	regexp.MustCompile(`"` + secretName + `"\s*:\s*"((?:\\.|[^"])+)"`),   // JSON
	regexp.MustCompile(`(?i)(?:authorization|api-key): *(?:(?:basic|bearer) +)?([^\n'"]+)`),
}

// secretFlags match a flag, along with the program if that matters, whose value is a secret.
var secretFlags = []string{
	`(?:^|\s)--?` + secretName + `\s+`,
	`(?:redis|valkey)-(?:cli|benchmark)` + laterWord + `-a\s+`,
	`(?:mysql|mariadb)\w*` + laterWord + `-p`,
	`(?:mongo\w*|sshpass)` + laterWord + `-p\s+`,
	`curl` + laterWord + `(?:-[a-zA-Z]*u|--user)\s+`,
}

var (
	// endsInSecretFlag matches a command line up to where a secret begins.
	endsInSecretFlag = regexp.MustCompile(`(?:` + strings.Join(secretFlags, "|") + `)$`)
	secretOfFlag     = regexp.MustCompile(`(?:` + strings.Join(secretFlags, "|") + `)` + secretWord)
	// assignment matches an argument whose secret lasts to its end, even if it contains spaces.
	assignment = regexp.MustCompile(`(?s)^(?:-[\w-]+=)?` + secretName + `=(.+)`)
	// shellFlag matches the flag that precedes a script, such as -c or -ec.
	shellFlag = regexp.MustCompile(`^-[a-z]*c$`)
	// variable matches a word that only refers to a secret.
	variable = regexp.MustCompile(`^"?\$(\w+|\{\w+\}|\(cat [^)]*\))"?$`)
)

// hideInCommand returns a command's arguments with their secrets hidden.
func hideInCommand(args []string) (shown []string) {
	for i, arg := range args {
		before := strings.Join(shown, " ") + " "
		switch {
		case i > 0 && shellFlag.MatchString(args[i-1]) && strings.ContainsAny(arg, " \n"):
			arg = hideInScript(arg)
		case endsInSecretFlag.MatchString(before) && !strings.HasPrefix(arg, "--") && !isSwitch(args[i-1]):
			arg = hiddenMark
		case len(arg) > len("-p") && endsInSecretFlag.MatchString(before+arg[:2]):
			arg = arg[:2] + hiddenMark
		default:
			arg = hideForms(hide(arg, assignment, nil), nil)
		}
		shown = append(shown, arg)
	}
	return shown
}

// isSwitch reports whether a flag takes no value, whatever its name ends with.
func isSwitch(flag string) bool { return strings.HasPrefix(flag, "--no-") }

// hideInScript hides the secrets in a shell script. It keeps variables, so that the script still works.
func hideInScript(script string) string { return hideForms(script, variable) }

// addressLogin matches the password in a node's address, which needs neither a scheme nor a user.
var addressLogin = regexp.MustCompile(`(?s)^(?:\w+://)?(?:[^:@]*:)?(.+)@`)

func hideInAddress(addr string) string { return hideForms(hide(addr, addressLogin, nil), nil) }

func hideForms(text string, except *regexp.Regexp) string {
	for _, form := range secretForms {
		text = hide(text, form, except)
	}
	return hide(text, secretOfFlag, except)
}

// hide replaces the group of each match of form, unless except matches that group. except may be nil.
func hide(text string, form, except *regexp.Regexp) string {
	var shown strings.Builder
	copied := 0
	for _, match := range form.FindAllStringSubmatchIndex(text, -1) {
		group := slices.DeleteFunc(match[2:], func(index int) bool { return index < 0 })
		begin, end := group[0], group[1]
		isImageTag := strings.HasPrefix(text[end:], "@sha256:")
		isExcepted := except != nil && except.MatchString(text[begin:end])
		if !isImageTag && !isExcepted {
			shown.WriteString(text[copied:begin] + hiddenMark)
			copied = end
		}
	}
	return shown.String() + text[copied:]
}
