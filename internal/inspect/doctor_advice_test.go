package inspect

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// The help page lists the name of every check. The test reads the source, because many findings need a server
// that is broken in a particular way.
func TestHelpListsEveryCheck(t *testing.T) {
	help, err := os.ReadFile("../../cmd/redlock/help/doctor.txt")
	if err != nil {
		t.Fatal(err)
	}
	_, listed, _ := strings.Cut(string(help), "\nChecks")
	listed, _, _ = strings.Cut(listed, "\n\n")
	check := func(name string) {
		if !regexp.MustCompile(`(?m) ` + name + `(,|$)`).MatchString(listed) {
			t.Errorf("doctor --help does not list the check %q", name)
		}
	}
	for code := range explanations {
		check(string(code))
	}
	calls := 0
	files, _ := filepath.Glob("doctor*.go") // The pattern is valid.
	for _, name := range files {
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		for n := range ast.Preorder(file) {
			if call, ok := n.(*ast.CallExpr); ok && strings.HasSuffix(types.ExprString(call.Fun), ".add") {
				if name, err := strconv.Unquote(types.ExprString(call.Args[0])); err == nil {
					check(name)
					calls++
				}
			}
		}
	}
	if calls == 0 {
		t.Error("found no call of findings.add")
	}
}

// Of five nodes, one is empty and two are down. As doctor says, starting just one of those is enough.
func TestDoctorAdvisesStartingAMajority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := start(t, "abcde")
		l := all.locker(t, "abcde", redlock.Config{})
		testutil.Must(t, l.SkipRestartWait(t.Context()))
		all['d'].SetFault(memory.Cut)
		all['e'].SetFault(memory.Cut)
		all['a'].Restart(true)

		found := all.operator(t, "abcde", usual).Diagnose(t.Context()).Findings
		advisesStart := func(f Finding) bool { return f.Node == "a:6379" && f.Do == advice.StartOthers.String() }
		if !slices.ContainsFunc(found, advisesStart) {
			t.Errorf("Diagnose() = %+v, want the advice %q", found, advice.StartOthers)
		}

		all['d'].SetFault(memory.Healthy)
		all.operator(t, "abcde", usual).Diagnose(t.Context())
		time.Sleep(time.Minute) // longer than the restart wait

		all['b'].SetFault(memory.Cut) // A majority now needs the vote of a.
		if _, err := l.TryLock(t.Context(), "key"); err != nil {
			t.Errorf("TryLock() = %v, want a lease from a, c and d", err)
		}
	})
}

// doctor advises waiting only if a node's restart wait is running, and the node will grant locks after it.
func TestDoctorAdvisesWaitingOnlyIfThatHelps(t *testing.T) {
	initialize := func(t *testing.T, all servers) {
		testutil.Must(t, all.locker(t, "abc", redlock.Config{}).SkipRestartWait(t.Context()))
	}

	for name, c := range map[string]struct {
		prepare func(*testing.T, servers)
		want    advice.Do // for node a
	}{
		"new nodes": {func(*testing.T, servers) {}, advice.StartClient},
		"new nodes, of which one is down": {func(_ *testing.T, all servers) {
			all['c'].SetFault(memory.Cut)
		}, advice.StartOthers},
		"one node restarts empty": {func(t *testing.T, all servers) {
			initialize(t, all)
			all['a'].Restart(true)
		}, advice.Wait},
		"one is empty, and another is down": {func(t *testing.T, all servers) {
			initialize(t, all)
			all['a'].Restart(true)
			all['c'].SetFault(memory.Cut)
		}, advice.StartOthers},
		"one is empty, and another rejects writes": {func(t *testing.T, all servers) {
			initialize(t, all)
			all['a'].Restart(true)
			all['c'].SetDiskFailing(true)
		}, advice.StartOthers},
		"one goes down during the first setup": {func(t *testing.T, all servers) {
			l := all.locker(t, "abc", redlock.Config{})
			_, _ = l.Check(t.Context())
			_, _ = l.Check(t.Context())
			testutil.Must(t, l.Close())
			testutil.Must(t, all['a'].Set(schema.NodesKey, "first of 3")) // It has missed the second phase.
			all['c'].SetFault(memory.Cut)
		}, advice.StartOthers},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				all := start(t, "abc")
				c.prepare(t, all)

				found := all.operator(t, "abc", usual).Diagnose(t.Context()).Findings
				isAboutA := func(f Finding) bool { return f.Check == "wait" && (f.Node == "a:6379" || f.Node == "") }
				if at := slices.IndexFunc(found, isAboutA); at < 0 || found[at].Do != c.want.String() {
					t.Errorf("got %+v, want the advice %q", found, c.want)
				}
			})
		})
	}
}
