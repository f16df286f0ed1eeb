package main

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// Every code excerpt in docs/spread.md matches this program, apart from comments.
func TestGuideQuotesTheProgram(t *testing.T) {
	read := func(name string) string {
		text, err := os.ReadFile(name)
		must(t, err)
		return regexp.MustCompile(`\s+// .*|\t`).ReplaceAllString(string(text), "")
	}
	_, walk, _ := strings.Cut(read("../../docs/spread.md"), "## Run the example")
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(walk, -1)
	if len(blocks) == 0 {
		t.Fatal("the guide shows no code")
	}
	for _, block := range blocks {
		if !strings.Contains(read("service.go"), block[1]) {
			t.Errorf("service.go does not contain:\n%s", block[1])
		}
	}
}
