package inspect

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

// Every finding says what to do, without referring to the manual, and the help page lists the name of its
// check. The test reads the source, because many findings need a server that is broken in a particular way.
func TestFindingsCarryAdvice(t *testing.T) {
	help, err := os.ReadFile("../../cmd/redlock/help/doctor.txt")
	if err != nil {
		t.Fatal(err)
	}
	_, listed, _ := strings.Cut(string(help), "\nChecks")
	listed, _, _ = strings.Cut(listed, "\n\n")
	check := func(name, do string) {
		if do == "" || strings.Contains(do, ".md") {
			t.Errorf("the check %q has the advice %q", name, do)
		}
		if !regexp.MustCompile(`(?m) ` + name + `(,|$)`).MatchString(listed) {
			t.Errorf("doctor --help does not list the check %q", name)
		}
	}
	for code, a := range advice {
		check(string(code), a.do)
	}
	for _, do := range remedies {
		check("answer", do)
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
					check(name, strings.Trim(types.ExprString(call.Args[len(call.Args)-1]), `"`))
					calls++
				}
			}
		}
	}
	if calls == 0 {
		t.Error("found no call of findings.add")
	}
}
