package docs

import (
	"go/scanner"
	"go/token"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// pageName matches the file name of a page, or a path into the manual that is not part of a URL.
var pageName = regexp.MustCompile(`[\w/-]+\.md\b|(?:^|[^/\w])docs/[\w/-]*`)

// Errors, log lines, reports and help pages reach people who have no checkout, so they must not refer
// to the manual's files. Comments may.
func TestMessagesStandOnTheirOwn(t *testing.T) {
	checked := 0
	eachFile(t, func(file, text string) {
		for _, message := range messagesIn(filepath.ToSlash(file), text) {
			checked++
			if page := pageName.FindString(message); page != "" {
				t.Errorf("%s refers to %s: give the advice itself", file, strings.TrimSpace(page))
			}
		}
	})
	if checked == 0 {
		t.Error("found no messages")
	}
}

// messagesIn returns the texts in a file that the library or the command may print.
func messagesIn(file, text string) []string {
	switch {
	case strings.HasSuffix(file, "_test.go"), strings.HasPrefix(file, root+"/integration/"):
		return nil
	case strings.HasSuffix(file, ".go"):
		return stringLiterals(text)
	case strings.HasPrefix(file, root+"/cmd/redlock/help/"):
		return []string{text}
	}
	return nil
}

func stringLiterals(source string) (literals []string) {
	var s scanner.Scanner
	s.Init(token.NewFileSet().AddFile("", -1, len(source)), []byte(source), nil, 0)
	for {
		switch _, kind, literal := s.Scan(); kind {
		case token.EOF:
			return literals
		case token.STRING:
			literals = append(literals, literal)
		}
	}
}
