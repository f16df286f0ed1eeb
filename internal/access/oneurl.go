package access

import (
	"regexp"
	"slices"
	"strings"
)

// These explain a list for which [Settings.LooksLikeOneURL] is true.
const (
	OneURLProblem = "the addresses look like one URL with several hosts, but commas separate nodes: TLS, a password, " +
		"a database or a parameter applies only to its own address"
	OneURLAdvice = "write a full URL for each node, and never change the database of one that is in use: " +
		"if all clients use redis://A,B,C/2 and it grants locks, write redis://A/0,redis://B/0,redis://C/2. " +
		"For several Sentinels, write redis://HOST:PORT/DATABASE?master_name=NAME&addr=HOST:PORT"
)

// urlSettings match the parts of an address that apply to no other: TLS, credentials, a database other than 0, and
// parameters.
var urlSettings = []*regexp.Regexp{
	regexp.MustCompile(`(?i)^rediss://`),
	regexp.MustCompile(`@`),
	regexp.MustCompile(`(?i)^(rediss?://)?[^/]+/0*[1-9]\d*(\?|$)`),
	regexp.MustCompile(`\?`),
}

// LooksLikeOneURL reports whether the addresses may have been meant as one URL with several hosts, which is how
// other products spell a list. Such a list has a host without a scheme, and a setting that only some addresses have.
func (s Settings) LooksLikeOneURL() bool {
	addrs := s.addrs()
	lacksScheme := func(addr string) bool { return !isURL.MatchString(addr) && !strings.HasPrefix(addr, "/") }
	isPartial := func(setting *regexp.Regexp) bool {
		lacksIt := func(addr string) bool { return !setting.MatchString(addr) }
		return slices.ContainsFunc(addrs, setting.MatchString) && slices.ContainsFunc(addrs, lacksIt)
	}
	return slices.ContainsFunc(addrs, lacksScheme) && slices.ContainsFunc(urlSettings, isPartial)
}
