// Package report renders HTML pages with charts. A page is a single file with no scripts or external
// resources, so it works offline and as an email attachment. It supports light and dark mode.
package report

import (
	_ "embed"
	"html/template"
	"io"
	"regexp"
	"slices"
	"strings"
)

// Page is one HTML file. All text is escaped.
type Page struct {
	Title    string
	Verdict  Verdict
	Headline []string // the result, on a page without a verdict
	Warnings []string // anything alarming, shown directly below the result
	Lead     []string // paragraphs that say what was tested
	Blocks   []Block
	Footer   []string
	LongRun  bool // logs show hours and minutes
}

// Verdict is the banner of a page. The zero value omits the banner.
type Verdict struct {
	Outcome string // "pass", "fail" or "unknown", each with its own color and icon
	Text    string // a sentence or two
}

// Block is a section of a page: a heading, an explanation, and any of a chart, a log and a table.
type Block struct {
	Heading string
	Failed  bool // sets the section apart as a failure
	Text    string
	Code    string // a command for the reader to copy
	Link    Link
	Chart   Plot
	Table   *Table
	Log     []LogLine
}

// Link leads to another file. The zero value is omitted.
type Link struct{ Text, URL string }

// LogLine is a line of a program's output, or an event between such lines.
type LogLine struct {
	At    float64 // in seconds
	Text  string
	Event bool
	// Fold, if not empty, hides the line behind this label, together with adjacent lines that have it.
	// A single line stays visible, because the label would take as much room.
	Fold string
}

// folds splits a log into runs of lines that have the same Fold.
func folds(log []LogLine) (runs [][]LogLine) {
	for i, line := range log {
		if i == 0 || line.Fold != log[i-1].Fold {
			runs = append(runs, nil)
		}
		runs[len(runs)-1] = append(runs[len(runs)-1], line)
	}
	return runs
}

// Table is a table with a header row. The first column is text and the others are numbers.
type Table struct {
	Head  []string
	Rows  [][]string
	Tail  bool     // the last column is text too
	Links []string // the URL that the first cell of each row leads to, if any
	// Failed lists the rows that stand out as failures.
	Failed []int
}

// HasFailed reports whether a row stands out as a failure.
func (t *Table) HasFailed(row int) bool { return slices.Contains(t.Failed, row) }

// LinkAt returns the URL that a cell leads to, or "".
func (t *Table) LinkAt(row, column int) string {
	if column > 0 || row >= len(t.Links) {
		return ""
	}
	return t.Links[row]
}

// IsText reports whether column i is text.
func (t *Table) IsText(i int) bool { return i == 0 || (t.Tail && i == len(t.Head)-1) }

// flagPattern matches a flag, along with a value that contains hyphens. The lengths fit a narrow screen.
var flagPattern = regexp.MustCompile(`\B--?[a-zA-Z][\w-]{0,20}( [a-z]{1,10}-[a-z]{1,10}\b)?`)

// prose escapes text, and keeps a browser from breaking its flags at their hyphens.
func prose(text string) template.HTML {
	return template.HTML(flagPattern.ReplaceAllString(template.HTMLEscapeString(text), "<code>$0</code>"))
}

var (
	//go:embed page.html
	pageSource string
	//go:embed page.css
	pageStyle string

	pageTemplate = template.Must(template.New("page").Funcs(template.FuncMap{
		"upper":  strings.NewReplacer("pass", "PASS", "fail", "FAIL", "unknown", "INCONCLUSIVE").Replace,
		"time":   logTime,
		"folds":  folds,
		"prose":  prose,
		"style":  func() template.CSS { return template.CSS(pageStyle) },
		"wide":   func(p Plot) *drawing { return p.draw(wide) },
		"narrow": func(p Plot) *drawing { return p.draw(narrow) },
		"svg":    func(d *drawing) template.HTML { return template.HTML(d.svg()) },
	}).Parse(pageSource))
)

// Write writes the page.
func (p *Page) Write(w io.Writer) error { return pageTemplate.Execute(w, p) }
