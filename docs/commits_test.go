package docs

import (
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// hexWord matches a word that may be an abbreviated commit hash. A hyphen makes it part of a UUID.
var hexWord = regexp.MustCompile(`(?:^|[^\w-])([0-9a-f]{7,40})(?:[^\w-]|$)`)

// The manual describes the current release. Only the changelog and UPGRADING.md name earlier ones.
func TestPagesNameNoCommit(t *testing.T) {
	pages := 0
	eachFile(t, func(file, text string) {
		if !isPageForUsers(filepath.ToSlash(file)) {
			return
		}

		pages++
		for _, found := range hexWord.FindAllStringSubmatch(text, -1) {
			word := found[1]
			if strings.ContainsAny(word, "abcdef") && strings.ContainsAny(word, "0123456789") {
				t.Errorf("%s names the commit %s: move what concerns that release to UPGRADING.md", file, word)
			}
		}
	})
	if pages == 0 {
		t.Error("found no pages")
	}
}

// The changelog numbers the releases in the order of .ci/released, so a reader can look up the number
// that UPGRADING.md uses.
func TestChangelogNumbersEveryRelease(t *testing.T) {
	revisions := releasedRevisions(t)
	headings := regexp.MustCompile(`(?m)^## Release (\d+) \((\S+)\) - `).FindAllStringSubmatch(read(t, "CHANGELOG.md"), -1)
	if len(headings) != len(revisions) {
		t.Fatalf("the changelog has %d releases, but .ci/released lists %d", len(headings), len(revisions))
	}

	slices.Reverse(headings)
	for i, revision := range revisions {
		number, name := headings[i][1], headings[i][2]
		if number != strconv.Itoa(i+1) || !strings.HasPrefix(revision, name) {
			t.Errorf("release %d is %s, but the changelog has %q in its place", i+1, revision, headings[i][0])
		}
	}
}

// Each step of UPGRADING.md begins with the last release that needs it. Within a subject, the newest step
// comes first, so a reader can stop at the first one that is too old.
func TestUpgradeStepsNameTheirRelease(t *testing.T) {
	subjects, _, _ := strings.Cut(read(t, "UPGRADING.md"), "\n## While releases are mixed\n")
	step := regexp.MustCompile(`(?m)^(?:- |\| \[).*`)
	mark := regexp.MustCompile(`^[-|] \[(\d+)\] `)

	for _, subject := range strings.Split(subjects, "\n## ")[1:] {
		newest := len(releasedRevisions(t))
		for _, line := range step.FindAllString(subject, -1) {
			found := mark.FindStringSubmatch(line)
			if found == nil {
				t.Errorf("this step does not begin with a release's number: %s", line)
				continue
			}

			number, _ := strconv.Atoi(found[1])
			if number > newest {
				t.Errorf("this step is out of order, or its release does not exist: %s", line)
			}
			newest = number
		}
	}
}

// releasedRevisions returns the commits and tags in .ci/released, oldest first.
func releasedRevisions(t *testing.T) []string {
	return regexp.MustCompile(`(?m)^[^#\s]\S*`).FindAllString(read(t, ".ci/released"), -1)
}

func isPageForUsers(file string) bool {
	isInManual := strings.HasPrefix(file, root+"/docs/") && strings.HasSuffix(file, ".md")
	isForContributors := file == root+"/docs/design/testing.md"
	return file == root+"/README.md" || (isInManual && !isForContributors)
}
