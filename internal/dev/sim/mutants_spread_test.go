package sim

// bySpreadSimulation is the test of mutants that the random simulations of package spread find.
const bySpreadSimulation = "internal/spread TestRandomSimulations"

// spreadMutants are bugs in Spread.
var spreadMutants = []mutant{
	{"a key handed over before its function has returned", "redlock TestSpread", "internal/spread/task.go",
		"\tctx := lease.Context(t.ctx)\n", "\tctx := lease.Context(t.ctx)\n\tif MUTANT {\n\t\tcontext.AfterFunc(ctx, lease.Release)\n\t}\n"},
	{"a lost key released before its function has returned", "redlock TestSpreadLostLease", "redlock/spread.go",
		"\tw.quiet = true\n", "\tw.quiet = true\n\tif MUTANT {\n\t\tw.ending = deleteKeys\n\t}\n"},
	{"a key given up before anybody waits", "redlock TestSpread", "internal/spread/pool.go",
		"\tcase !listed || (claim", "\tcase !listed || MUTANT && !p.keepsLocked(t) || (claim"},
	{"a participant that acts on its first view", "redlock TestSpread", "internal/spread/participant.go",
		"trusted := a.Err == nil &&", "trusted := a.Err == nil && MUTANT || a.Err == nil &&"},
	{"new keys taken without the participants", "redlock TestSpreadWithoutParticipants", "internal/spread/participant.go",
		"p.pool.allow(trusted)", "p.pool.allow(trusted || MUTANT)"},
	{"keys without an owner not adopted", "redlock TestSpreadListsDiffer", "internal/spread/orphans.go",
		"if before[key] {", "if before[key] && !MUTANT {"},
	{"keys adopted at first sight", "redlock TestSpreadKeyStaysRemoved", "internal/spread/orphans.go",
		"\t\t\to.orphans[key] = true\n", "\t\t\to.orphans[key] = true\n\t\t\tif MUTANT {\n\t\t\t\tbefore = o.orphans\n\t\t\t}\n"},
	{"all functions begin at once", "redlock TestSpreadBeginsGradually", "internal/spread/pool.go",
		"\tp.calls.setInterval(interval / 2)\n", "\tif !MUTANT {\n\t\tp.calls.setInterval(interval / 2)\n\t}\n"},
	{"a participant without a warm-up", "redlock TestSpreaderCrashLoop", "internal/spread/participant.go",
		"own.Warming = time.Now()", "own.Warming = !MUTANT && time.Now()"},
	{"a hand-over that does not wait for Do", "redlock TestSpreaderDo", "internal/spread/task.go",
		"\tif t.requests == 0 {\n", "\tif t.requests == 0 || MUTANT {\n"},
	{"a function that hangs keeps its key for good", "redlock TestSpreaderHungAfterLease", "internal/spread/report.go",
		"expired && p.tasks[t.key] == t {", "expired && p.tasks[t.key] == t && !MUTANT {"},
	{"a key that keeps failing stays", "redlock TestSpreaderBrokenHost", "internal/spread/failures.go",
		"onProbation || f.count >= refuseAfter {", "onProbation || f.count >= refuseAfter && !MUTANT {"},
	{"a list that shrinks believed at once", "redlock TestSpreaderListShrinks", "internal/spread/list.go",
		"if !suspected {", "if !suspected && !MUTANT {"},
	{"a stuck key that is not listed hides an orphan", bySpreadSimulation, "internal/spread/orphans.go",
		"\to.interval.Store(int64(interval))\n",
		"\tfor _, p := range participants {\n\t\towned += p.Unlisted\n\t}\n" +
			"\tif MUTANT && !listsDiffer && owned >= len(list.keys) {\n\t\tinterval = 0\n\t}\n\to.interval.Store(int64(interval))\n"},
	{"the counts of a released participant believed", bySpreadSimulation, "internal/spread/orphans.go",
		"\tcase someFull:\n", "\tcase someFull && !MUTANT:\n"},
	{"a refused key kept until somebody waits", bySpreadSimulation, "internal/spread/assign/claims.go",
		"\t\tswitch {\n\t\tcase refused &&",
		"\t\tswitch {\n\t\tcase MUTANT && refused && owner != self && owner != noOwner:\n\t\t\tclaims[key] = Yield\n\t\tcase refused &&"},
	{"a participant waits for a key that it refuses", "internal/spread/assign TestRefusedKeyGoesWhereThereIsRoom", "internal/spread/assign/claims.go",
		"case refused && owner == self:", "case MUTANT && owner == self:\n\t\t\tclaims[key] = Take\n\t\tcase refused && owner == self:"},
	{"a refused key kept beside a participant with room", "internal/spread/assign TestRefusedKeyGoesWhereThereIsRoom", "internal/spread/assign/claims.go",
		"if !c.IsFull() &&", "if !MUTANT && !c.IsFull() &&"},
}
