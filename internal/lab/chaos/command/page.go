package command

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// This file presents the results of a run with a command.

func (r *Report) page(charts []report.Block) *report.Page {
	p := r.Page("output.log")
	p.Lead = []string{strings.TrimSpace(fmt.Sprintf("%s This library's TTLs were capped at %v.", r.About, r.MaxTTL))}
	p.Blocks = r.commandBlocks(charts)
	return p
}

// commandBlocks returns the sections of the page. They begin with what most likely explains the verdict.
func (r *Report) commandBlocks(charts []report.Block) (blocks []report.Block) {
	last := report.Block{Heading: "The command's last lines", Log: logLines(r.Tested.lastLines)}
	if len(last.Log) == 0 {
		last.Text = "The command printed nothing of its own."
	}
	blocks = append(blocks, last)
	if len(r.Tested.Keys) > 0 {
		keys := report.Block{Heading: "Kinds of keys", Table: r.Tested.keyTable(), Text: "This run had no faults that target holders."}
		if r.Tested.holderFaults {
			keys.Text = "A takeover is a fault during which another client acquired the holder's key, after which a surviving holder ran again. " +
				"After a cut, the work must also outlast the lease. Only those count as a test."
		}
		blocks = append(blocks, keys)
	}
	return append(append(blocks, charts...), r.commandLog())
}

func (t *Tested) keyTable() *report.Table {
	table := &report.Table{Head: []string{"kind of key", "locks", "usual hold", "faults", "takeovers", "result"}, Tail: true}
	for _, k := range t.Keys {
		typical, result := "–", "not tested"
		if k.Typical > 0 {
			typical = report.Short(k.Typical)
		}
		switch {
		case !k.Selected:
			result = "excluded"
		case k.Takeovers > 0:
			result = "tested"
		case t.isTooShort(k):
			result = "too short"
		case k.NeverReleased:
			result = "unreleased"
		}
		table.Rows = append(table.Rows, []string{keyLabel(k.Pattern, 48), report.Grouped(k.Locks), typical, strconv.Itoa(k.Faults), strconv.Itoa(k.Takeovers), result})
	}
	if !t.holderFaults {
		table.Head, table.Tail = table.Head[:3], false
		for i, row := range table.Rows {
			table.Rows[i] = row[:3]
		}
	}
	return table
}

// KeysText returns the table of the kinds of keys for a terminal, or "" if the run had no holder faults.
func (r *Report) KeysText() string {
	if r.Tested == nil || !r.Tested.holderFaults || len(r.Tested.Keys) == 0 {
		return ""
	}
	table := r.Tested.keyTable()
	text := ""
	for _, row := range append([][]string{table.Head}, table.Rows...) {
		text += fmt.Sprintf("  %-28s %9s %10s %6s %9s  %s\n", chaos.Shorten(row[0], 28), row[1], row[2], row[3], row[4], row[5])
	}
	return text + "\n"
}

// keyLabel is like quote, but without the quotation marks.
func keyLabel(key string, limit int) string {
	quoted := strconv.Quote(key)
	return chaos.Shorten(quoted[1:len(quoted)-1], limit)
}

func (r *Report) commandTimeline(holds []tap.Hold) report.Block {
	locking, output := report.Row{Name: "locking"}, report.Row{Name: "output"}
	add := func(row *report.Row, from, until time.Duration, color report.Color, name, title string) {
		row.Spans = append(row.Spans, report.Span{From: from.Seconds(), To: until.Seconds(), Kind: report.Kind{Color: color, Name: name}, Title: title})
	}
	for _, s := range r.Tested.Locking {
		add(&locking, s.From, s.Until, report.Dark, "locking", "the command requested or held locks")
	}
	for _, line := range r.Tested.Output {
		if !isLibraryLog(line.Text) {
			add(&output, line.At, line.At, report.Dark, "output", chaos.Shorten(printable(line.Text), 200))
		}
	}
	rows := slices.Concat(r.NodeRows(), []report.Row{locking}, r.keyRows(holds), []report.Row{output})
	rows = slices.DeleteFunc(rows, func(row report.Row) bool { return row.Spans == nil })
	return report.Block{Heading: "Timeline", Text: "The state of each node, and which client held which key according to the nodes. Hover over a bar for details.",
		Chart: &report.Timeline{About: "faults, nodes, holders and output over time", X: r.TimeAxis(), Bands: r.Bands(), Rows: rows}}
}

// keyRows returns a row for each key that a fault hit, and for one key of each other kind.
func (r *Report) keyRows(holds []tap.Hold) (rows []report.Row) {
	const maxRows = 12
	rowOf, shown := map[string]int{}, map[string]bool{}
	include := func(key, kind string) {
		if _, exists := rowOf[key]; !exists && len(rows) < maxRows {
			rowOf[key], shown[kind] = len(rows), true
			rows = append(rows, report.Row{Name: keyLabel(key, 80)})
		}
	}
	for _, h := range r.Tested.Hits {
		include(h.Key, h.Kind)
	}
	for _, h := range holds {
		isLock := slices.ContainsFunc(r.Tested.Keys, func(k KeyKind) bool { return k.Pattern == h.Kind })
		if isLock && !shown[h.Kind] {
			include(h.Key, h.Kind)
		}
		if i, exists := rowOf[h.Key]; exists {
			rows[i].Spans = append(rows[i].Spans, report.Span{
				From: h.From.Sub(r.Started).Seconds(), To: min(h.Until.Sub(r.Started), r.Stopped).Seconds(), Kind: clientKind(h.Number),
			})
		}
	}
	return rows
}

// clientKind returns how a client's holds are drawn. Clients share colors if there are many.
func clientKind(number int) report.Kind {
	const colors = 6
	kind := report.Kind{Color: report.Blue + report.Color((number-1)%colors), Name: chaos.ClientName(number)}
	if number > 2*colors {
		kind.Name = "later clients"
	}
	return kind
}

// commandLog interleaves the command's output with the faults and outages.
func (r *Report) commandLog() report.Block {
	var log []report.LogLine
	event := func(at time.Duration, text string) {
		if at <= r.Stopped {
			log = append(log, report.LogLine{At: at.Seconds(), Text: text, Event: true})
		}
	}
	for _, f := range r.History.Faults {
		event(f.Begin, chaos.FaultText(&f)+chaos.Holding(&f))
		if f.Name != "kill" || f.Process == 0 {
			event(f.Ending, "end of "+chaos.FaultText(&f))
		}
	}
	for _, h := range r.Tested.Hits {
		if h.takenOver > 0 {
			event(h.takenOver, "another client acquired "+chaos.Quote(h.Key))
		}
	}
	for _, o := range r.Outages {
		event(o.From, "outage: no majority of the nodes is granting locks")
		event(o.Until, "end of outage")
	}
	log = append(log, logLines(r.Tested.Output)...)
	slices.SortStableFunc(log, func(a, b report.LogLine) int { return cmp.Compare(a.At, b.At) })
	block := report.Block{Heading: "Output and faults", Log: log}
	if shown := len(r.Tested.Output); shown < r.Tested.Lines {
		block.Text = fmt.Sprintf("The last %s of %s lines. See output.log for all of them.", report.Grouped(shown), report.Grouped(r.Tested.Lines))
	}
	return block
}

func logLines(lines []chaos.Line) (log []report.LogLine) {
	for _, line := range lines {
		entry := report.LogLine{At: line.At.Seconds(), Text: printable(line.Text)}
		if isLibraryLog(line.Text) {
			entry.Fold = "logged by the lock library"
		}
		log = append(log, entry)
	}
	return log
}

var (
	// libraryLog matches a record of the library, whose messages all start with "redlock: ", as slog's
	// default, text and JSON handlers print it. An error that the service itself logs does not match.
	libraryLog = regexp.MustCompile(`^(\S+ \S+ )?(DEBUG|INFO|WARN|ERROR) redlock: |\bmsg"?[=:]"redlock: `)
	// escapes matches the sequences that color a terminal's text.
	escapes = regexp.MustCompile("\x1b\\[[0-9;]*[A-Za-z]")
)

func isLibraryLog(line string) bool { return libraryLog.MatchString(line) }

func printable(line string) string {
	return escapes.ReplaceAllString(strings.ToValidUTF8(strings.TrimRight(line, "\r\n"), "\uFFFD"), "")
}
