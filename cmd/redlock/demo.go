package main

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/chaos/builtin"
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

func newDemo() *cobra.Command {
	nodes := testbed.Spec{Nodes: 5}
	asJSON := false
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Watch a lock survive node failures",
		Args:  noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if nodes.Layout != testbed.Independent {
				return fmt.Errorf("the demo runs only on independent nodes: try redlock chaos %s", nodes.Layout)
			}
			return withConsole(cmd, func() error {
				chooseKind(cmd, &nodes)
				return withFallback(cmd, &nodes, func() error { return runDemo(cmd, nodes, asJSON) })
			})
		},
	}

	cmd.Flags().SortFlags = false
	cmd.Flags().Var((*nodesFlag)(&nodes), "nodes", "start N nodes (3 to 15) "+kindsUsage)
	cmd.Flags().BoolVar(&asJSON, "json", false, "print one JSON object per event, followed by the verdict")
	return cmd
}

func runDemo(cmd *cobra.Command, nodes testbed.Spec, asJSON bool) error {
	ctx, stop := context.WithCancelCause(cmd.Context())
	defer stop(nil)
	out := bufio.NewWriter(lossy(cmd.OutOrStdout()))
	defer out.Flush()

	s := &story{out: out, paint: paletteFor(cmd.OutOrStdout()), nodes: nodes}
	show := s.event
	if asJSON {
		show = jsonEvents(out)
	} else {
		s.begin()
	}

	preset, _ := chaos.Find("demo") // always exists
	report, err := builtin.Run(ctx, chaos.Config{
		Preset:  preset,
		Nodes:   nodes,
		Seed:    uint64(time.Now().UnixNano()),
		Worker:  workerCommand(chaosWorker),
		Command: "redlock demo --nodes " + cmd.Flags().Lookup("nodes").Value.String(),
		Notify: func(e chaos.Event) {
			show(e)
			if err := out.Flush(); err != nil { // for example, because the pipe was closed
				stop(err)
			}
		},
	})
	if report == nil || ctx.Err() != nil {
		return noVerdict(cmd.Context(), cmp.Or(context.Cause(ctx), err))
	}

	if asJSON {
		printVerdict(cmd.OutOrStdout(), report, nil)
	} else {
		fmt.Fprintf(cmd.OutOrStdout(), "\n%s", verdictText(report, s.paint))
	}
	return verdictEnding(report.Verdict, err)
}

// story narrates the demo in plain text.
type story struct {
	out     io.Writer
	paint   palette
	nodes   testbed.Spec
	killed  int  // number of nodes that are down
	refused bool // a lock error has been printed in full
	up      bool // the clients have started
}

// names maps client numbers to names of equal width.
var names = map[int]string{1: "ann", 2: "ben", 3: "cy ", 5: "dan"}

func (s *story) begin() {
	fmt.Fprintf(s.out, "Starting %s.\n", s.nodes.Describe())
}

func (s *story) introduce() {
	fmt.Fprintln(s.out, "Four clients run as separate processes. ann, ben and cy take turns locking the")
	fmt.Fprintln(s.out, `key "orders/42", while dan holds a long-lived lock on "leader".`)
}

func (s *story) title(format string, args ...any) {
	fmt.Fprintf(s.out, "\n%s\n", s.paint.bold(fmt.Sprintf(format, args...)))
}

func (s *story) line(at time.Duration, format string, args ...any) {
	fmt.Fprintf(s.out, "%s  %s\n", s.paint.faint(fmt.Sprintf("%7.3fs", at.Seconds())), fmt.Sprintf(format, args...))
}

func (s *story) event(e chaos.Event) {
	if e.Attempt != nil && !s.up {
		s.up = true
		s.introduce()
		s.title("All %d nodes are up.", s.nodes.Nodes)
	}
	switch {
	case e.Fault != nil:
		s.fault(e)
	case e.Attempt != nil:
		s.attempt(e.At, e.Attempt)
	case e.Hint:
		fmt.Fprint(s.out, entry(" ", plain, e.Text))
	}
}

func (s *story) fault(e chaos.Event) {
	if e.Over {
		if s.killed > 0 {
			s.killed = 0
			s.title("Restarting the nodes. They refuse new locks until any they lost have expired.")
		}
		s.line(e.At, "%s", s.paint.good(chaos.Target(e.Fault)+" restarted"))
		return
	}

	s.killed += len(e.Fault.Nodes)
	if left := s.nodes.Nodes - s.killed; left > s.nodes.Nodes/2 {
		victims := report.Count(s.killed, "node")
		s.title("Killing %s. %d of %d is still a majority, so locking continues.", victims, left, s.nodes.Nodes)
	} else {
		s.title("Killing one more node. %d of %d is not a majority, so locking stops.", left, s.nodes.Nodes)
	}
	s.line(e.At, "%s", s.paint.bad(chaos.Target(e.Fault)+" killed"))
}

func (s *story) attempt(at time.Duration, a *history.Attempt) {
	name := s.paint.actor(a.Client, names[a.Client])
	switch {
	case a.Own && !a.Wait: // the demo does not show these
	case a.Error != "" && !s.refused:
		s.refused = true
		s.line(at, "%s gave up after %s, with this error:", name, report.Short(a.Returned-a.Called))
		fmt.Fprint(s.out, entry("          ", plain, a.Error))
	case a.Error != "":
		s.line(at, "%s gave up after %s", name, report.Short(a.Returned-a.Called))
	case a.Ended == 0:
		s.line(at, "%s acquired %s in %s, fencing token %d", name, a.Keys[0], report.Short(a.Returned-a.Called), a.Fence)
	case a.Lost:
		s.line(at, "%s %s", name, s.paint.bad("was notified that the lock on "+a.Keys[0]+" is lost"))
	}
}
