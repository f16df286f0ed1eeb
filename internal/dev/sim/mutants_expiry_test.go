package sim

const byExpiries = "internal/dev/sim TestExpiries"

// inExpiries returns the mutants that TestExpiries must find as well as the test that was written for them.
func inExpiries() (again []mutant) {
	for _, m := range longKeyMutants {
		if m.test != byExpiries {
			m.name += inFleets
			m.test = byExpiries
			again = append(again, m)
		}
	}
	return again
}

// longKeyMutants are bugs in keeping a key for longer than the TTL in Plain mode.
var longKeyMutants = []mutant{
	{"long key: every renewal carries the whole expiry", "redlock TestCrashedHoldersKeyEndsAtItsExpiry", "internal/protocol/expiry.go",
		"if a.State.wasHeld() {", "if a.State.wasHeld() && !MUTANT {"},
	{"long key: a grant carries the expiry", "redlock TestFailedTryLockLeavesNoExpiry", "redlock/attempt_requests.go",
		"\treturn a.owner.Grant(a.machine.TTL,", "\tttl := a.machine.TTL\n\tif MUTANT {\n\t\tttl = a.machine.KeyTTL(clock.Now())\n\t}\n\treturn a.owner.Grant(ttl,"},
	{"long key: a renewal shortens the key", "redlock TestRetransmittedRenewalKeepsTheExpiry", plainLua + "renew.lua",
		"ARGV[3] or left < tonumber(ARGV[2])", "true"},
	{"long key: ExtendFor cannot shorten the key", "redlock TestShortenedExpiry", "internal/protocol/expiry.go",
		"a.kept.shortens = true", "a.kept.shortens = !MUTANT"},
	{"long key: a node counts although it may still shorten the key", byExpiries, "internal/protocol/expiry.go",
		"!a.rule.Won(a.round.granted &^ kept.mayShrink)", "!a.rule.Won(a.round.granted&^kept.mayShrink) && !MUTANT"},
	{"long key: a watched lease relies on its expiry", byExpiries, "internal/protocol/expiry.go",
		"a.isWatched = true", "a.isWatched = !MUTANT"},
	{"long key: an outage ends a lease that nobody watches", "redlock TestUnwatchedLeaseSurvivesAnOutage", "internal/protocol/expiry.go",
		"\tttl := a.KeyTTL(a.round.time.Start)", "\tif MUTANT {\n\t\treturn a.TTL\n\t}\n\tttl := a.KeyTTL(a.round.time.Start)"},
	{"long key: the end of a job is not retained", "redlock TestJobWithExpiryIsDueAfterAnOutage", "redlock/once.go",
		"if !a.keyOutlastsTTL(now) {", "if !a.keyOutlastsTTL(now) || MUTANT {"},
}
