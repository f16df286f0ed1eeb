package sim

const (
	earlyFile  = "internal/node/early.go"
	earlyQueue = "internal/node/early_queue.go"
	earlyReply = "internal/node/early_reply.go"
	duplexFile = "internal/node/connection/duplex.go"

	byEveryByte     = "internal/node/connection TestDuplexMatchesRepliesAtEveryByte"
	byUnusualClient = "internal/node/connection TestDuplexWithAnUnusualClient"
	byFaultyCodec   = "internal/node/connection TestDuplexWithAFaultyCodec"
)

// earlyMutants remove the guards around requests that are sent early.
var earlyMutants = []mutant{
	{"early: nothing is sent early", "redlock TestOverlappingCallsTakeOneRoundTrip", earlyFile,
		"if !e.isWorthwhile {", "if !e.isWorthwhile || MUTANT {"},
	{"early: a busy node gets parts", "internal/node TestEarlyWritesStopUnderLoad", earlyFile,
		"len(batch) <= mostPerTrip", "(len(batch) <= mostPerTrip || MUTANT)"},
	{"early: a reply behind a late one counts", "internal/node TestEarlyReplyFromANodeThatHasBecomeSlow", earlyFile,
		"p.early = isUp", "p.early = isUp || MUTANT"},
	{"early: credentials are never renewed", "redlock TestOverlappingCallsRenewCredentials", earlyFile,
		"t.credentials.outdatedSession() != nil", "(t.credentials.outdatedSession() != nil && !MUTANT)"},
	{"early: every part uploads its script", "redlock TestOverlappingCallsUploadAScriptOnce", earlyFile,
		"t.cfg.Plain || t.loaded[r.script]", "t.cfg.Plain || t.loaded[r.script] || MUTANT"},
	{"early: a grant is not confirmed", "internal/node TestEarlyGrantIsConfirmed", earlyFile,
		"if t.needsConfirmation(p.invocations) {", "if t.needsConfirmation(p.invocations) && !MUTANT {"},
	{"early: a grant overtakes a release", "internal/node TestEarlyGrantOvertakesNoRelease", earlyQueue,
		"if chosen[key] != r {", "if chosen[key] != r && !MUTANT {"},
	{"early: a discarded reply hides a lost key", "internal/node TestEarlyReleaseBehindAFailedRecheck", earlyQueue,
		"release.sentBefore = false", "release.sentBefore = MUTANT"},
	{"early: a vote counts despite new info", "internal/node TestEarlyGrantBehindNewInfo", earlyReply,
		"|| !isUnchanged ||", "|| (!isUnchanged && !MUTANT) ||"},
	{"early: a vote counts although the info script has failed", "redlock TestEarlyVoteAfterNOSCRIPTAndAFailedInfoScript", earlyReply,
		"&& !t.reader.hasFailed &&", "&& (!t.reader.hasFailed || MUTANT) &&"},
	{"early: a grant passes a release that lacks its script", "internal/node TestEarlyReleaseLacksItsScript", earlyReply,
		"|| result.lacksScript", "|| (result.lacksScript && !MUTANT)"},
	{"early: a lost Fenced grant leaves no tombstone", "internal/node TestEarlyGrantOutlivesItsConnection", earlyReply,
		"grantWasResent.Store(true)", "grantWasResent.Store(!MUTANT)"},
	{"early: a lost Plain grant is undone only once", "internal/node TestEarlyGrantOutlivesItsConnection", earlyReply,
		"inDoubt.Store(true)", "inDoubt.Store(!MUTANT)"},
	{"early: a queued grant is resent after a Detach", "internal/node TestEarlyGrantIsNotResentAfterADetach", "internal/node/request_pending.go",
		"(mayArriveTwice && p.isObsolete())", "(mayArriveTwice && p.isObsolete() && !MUTANT)"},
	{"early: a grant in its batch is resent after a Detach", "internal/node TestEarlyGrantIsNotResentToASuccessor", earlyReply,
		"p.answered = p.isObsolete()", "p.answered = p.isObsolete() && !MUTANT"},

	{"early: a write overtakes a blocked one", "internal/node TestEarlyWriteBlocks", duplexFile,
		"if previous != nil {", "if previous != nil && !MUTANT {"},
	{"early: a line break in a value ends its reply", byEveryByte, "internal/node/connection/frames.go",
		"f.kind == '$' &&", "f.kind == '$' && !MUTANT &&"},
	{"early: the client reads the guest's replies", byUnusualClient, duplexFile,
		"if len(d.pipelines) > 0 {", "if len(d.pipelines) > 0 && !MUTANT {"},
	{"early: a connection is used after an error", byUnusualClient, duplexFile,
		"\tif n == 0 && err != nil {", "\tif MUTANT && err != nil {\n\t\t\treturn 0, err\n\t\t}\n\t\tif n == 0 && err != nil {"},
	{"early: a reply that was not decoded counts", byFaultyCodec, duplexFile,
		"case d.replies.count != pipeline.end:", "case d.replies.count != pipeline.end && !MUTANT:"},
	{"early: an extra reply answers the next request", "internal/node/connection TestDuplexRejectsAnExtraReply", duplexFile,
		"&& d.received.Len() > 0 {", "&& d.received.Len() > 0 && !MUTANT {"},
}
