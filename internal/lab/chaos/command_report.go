package chaos

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
)

// Tested is what happened to a user's command.
type Tested struct {
	Conclusion string         `json:"conclusion"`
	ExitCode   int            `json:"exit_code"`  // -1 if a signal killed it
	Terminated bool           `json:"terminated"` // the run sent it SIGTERM
	FirstLock  time.Duration  `json:"first_lock"` // 0 if it never locked
	Faults     int            `json:"faults"`     // that occurred while it was locking
	Locking    []history.Span `json:"-"`
	Output     []Line         `json:"-"` // the last lines
	Lines      int            `json:"lines"`

	pid    int
	status syscall.WaitStatus
}

// Line is a line of the command's output, including its newline. A long line comes in pieces.
type Line struct {
	At     time.Duration `json:"at"`
	Stream string        `json:"stream"` // stdout or stderr
	Text   string        `json:"text"`
}

func (c *commandRun) report(interrupted bool) (*Report, error) {
	t, h := &c.result, c.history
	h.Faults, t.ExitCode = c.sortedFaults(), t.status.ExitStatus()
	for _, p := range c.Nodes.Tap.Busy() {
		t.Locking = append(t.Locking, history.Span{From: p.From.Sub(c.start), Until: p.Until.Sub(c.start)})
	}
	t.Faults = faultsWhileLocking(h.Faults, t.Locking)
	rep := c.newReport(c.now())
	rep.Tested, rep.Verdict.Why = t, h.Troubles
	rep.Verdict.Results = []history.Result{}
	rep.Verdict.Outcome, t.Conclusion = t.conclude(h, c.missedHolders, interrupted)
	return rep, c.write(rep, []report.Block{rep.commandTimeline()})
}

// faultsWhileLocking counts the faults that hit a holder, or that affected the nodes while the command
// was sending lock requests.
func faultsWhileLocking(faults []history.Fault, locking []history.Span) (n int) {
	for _, f := range faults {
		// Recovered includes a grace period for the checks, during which the nodes are already healthy.
		overlaps := func(s history.Span) bool { return s.From < f.Recovered-grace && s.Until >= f.Active }
		if f.Process != 0 || slices.ContainsFunc(locking, overlaps) {
			n++
		}
	}
	return n
}

// conclude decides the verdict. missed is the number of holder faults that found no holder.
func (t *Tested) conclude(h *history.History, missed int, interrupted bool) (history.Outcome, string) {
	ending := fmt.Sprint("exit status ", t.ExitCode)
	if t.status.Signaled() {
		ending = fmt.Sprint("signal: ", t.status.Signal())
	}
	if t.Terminated {
		ending += " on SIGTERM"
	}
	killedByFault := slices.ContainsFunc(h.Faults, func(f history.Fault) bool { return f.Name == "kill" && f.Process == t.pid })
	killedByRun := t.Terminated && (t.status.Signaled() || t.ExitCode == 128+int(syscall.SIGTERM))
	switch {
	case interrupted:
		return history.Unknown, "The run was interrupted."
	case killedByFault:
		return history.Unknown, "kill:holder killed the command itself, so it reported no result. Start your service from a script that outlives it and checks the result."
	case t.ExitCode != 0 && !t.Terminated && t.FirstLock == 0:
		return history.Fail, fmt.Sprintf("The command failed (%s) before it took a lock, so no fault was injected.", ending)
	case t.FirstLock == 0:
		return history.Unknown, "Nothing was tested: the command never took a lock. It must connect to $REDLOCK_ADDRS, as redlock.DialEnv and redlock run do."
	case t.ExitCode != 0 && !killedByRun:
		return history.Fail, fmt.Sprintf("The command failed (%s) after %s.", ending, plural(len(h.Faults), "fault"))
	case killedByRun:
		return history.Unknown, "The command was still running after --duration and reported no result. Make it finish sooner, or exit with status 0 on SIGTERM."
	case len(h.Troubles) > 0:
		return history.Unknown, "The command succeeded, but a fault could not be injected or undone."
	case t.Faults == 0 && missed > 0:
		return history.Unknown, "Nothing was tested: none of the command's own processes held a lock when a holder fault was due."
	case t.Faults == 0:
		return history.Unknown, "Nothing was tested: no fault occurred while the command was locking. Make it lock for longer."
	}
	return history.Pass, fmt.Sprintf("The command succeeded, with %s while it was locking.", plural(t.Faults, "fault"))
}

func plural(n int, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprint(n, " ", noun)
}

func (r *Report) commandTimeline() report.Block {
	locking, holders, output := report.Row{Name: "locking"}, report.Row{Name: "holder"}, report.Row{Name: "output"}
	add := func(row *report.Row, from, until time.Duration, color report.Color, name, title string) {
		row.Spans = append(row.Spans, report.Span{From: from.Seconds(), To: until.Seconds(), Kind: report.Kind{Color: color, Name: name}, Title: title})
	}
	for _, s := range r.Tested.Locking {
		add(&locking, s.From, s.Until, report.Green, "lock requests", "the command")
	}
	for _, f := range r.History.Faults {
		if f.Process != 0 {
			add(&holders, f.Begin, min(f.Ending, r.Stopped), report.Purple, f.Name+":holder", Target(&f))
		}
	}
	for _, line := range r.Tested.Output {
		add(&output, line.At, line.At, report.Blue, "output", fmt.Sprintf("%.200s", strings.TrimSpace(line.Text)))
	}
	rows := slices.DeleteFunc([]report.Row{locking, holders, output}, func(row report.Row) bool { return row.Spans == nil })
	return report.Block{Heading: "Timeline", Text: "The state of each node, and what the command did. Hover over a bar for details.",
		Chart: &report.Timeline{About: "faults, nodes and output over time", X: r.timeAxis(), Bands: r.bands(), Rows: append(r.nodes(), rows...)}}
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
		event(f.Begin, faultText(&f))
		if f.Name != "kill" || f.Process == 0 {
			event(f.Ending, "end of "+faultText(&f))
		}
	}
	for _, o := range r.Outages {
		event(o.From, "outage: no majority of the nodes is granting locks")
		event(o.Until, "end of outage")
	}
	for _, line := range r.Tested.Output {
		log = append(log, report.LogLine{At: line.At.Seconds(), Text: strings.TrimRight(line.Text, "\r\n")})
	}
	slices.SortStableFunc(log, func(a, b report.LogLine) int { return cmp.Compare(a.At, b.At) })
	block := report.Block{Heading: "Output and faults", Log: log}
	if shown := len(r.Tested.Output); shown < r.Tested.Lines {
		block.Text = fmt.Sprintf("The last %s of %s lines. See output.log for all of them.", report.Grouped(shown), report.Grouped(r.Tested.Lines))
	}
	return block
}
