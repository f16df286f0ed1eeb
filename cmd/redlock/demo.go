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
	"github.com/quorumlock/quorumlock/internal/lab/history"
	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

func newDemo() *cobra.Command {
	nodes := testbed.Spec{Nodes: 5}
	asJSON := false
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Watch a lock survive its nodes",
		Args:  noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if nodes.Layout != testbed.Independent {
				return fmt.Errorf("the demo has independent masters: try redlock chaos %s", nodes.Layout)
			}
			chooseKind(cmd, &nodes)
			preset, _ := chaos.Find("demo") // there is one
			ctx, stop := context.WithCancelCause(cmd.Context())
			defer stop(nil)
			out := bufio.NewWriter(cmd.OutOrStdout())
			defer out.Flush()
			s := &story{out: out, paint: paletteFor(cmd.OutOrStdout()), nodes: nodes}
			show := s.event
			if asJSON {
				show = jsonEvents(out)
			} else {
				s.begin()
			}
			report, err := chaos.Run(ctx, chaos.Config{
				Preset: preset, Nodes: nodes, Seed: uint64(time.Now().UnixNano()), Worker: workerCommand(chaosWorker),
				Command: "redlock demo --nodes " + cmd.Flags().Lookup("nodes").Value.String(),
				Notify: func(e chaos.Event) {
					show(e)
					if err := out.Flush(); err != nil { // as into a pipe that was closed
						stop(err)
					}
				},
			})
			switch {
			case report == nil || ctx.Err() != nil:
				return noVerdict(cmd.Context(), cmp.Or(context.Cause(ctx), err))
			case asJSON:
				printVerdict(out, report)
			default:
				fmt.Fprintf(out, "\n%s", verdictText(report, s.paint))
			}
			return verdictEnding(report.Verdict, err)
		},
	}
	cmd.Flags().SortFlags = false
	cmd.Flags().Var((*nodesFlag)(&nodes), "nodes", nodesUsage)
	cmd.Flags().BoolVar(&asJSON, "json", false, "print each event as a JSON object, and the verdict as the last one")
	return cmd
}

// story tells the demo in plain text.
type story struct {
	out     io.Writer
	paint   palette
	nodes   testbed.Spec
	killed  int  // nodes
	refused bool // an error was printed in full
	up      bool // the clients have begun
}

// names are those of the demo's clients, by number.
var names = map[int]string{1: "ann", 2: "ben", 3: "cy ", 5: "dan"}

func (s *story) begin() {
	fmt.Fprintf(s.out, "Starting %d %s.\nann, ben and cy take turns on the key orders/42. dan keeps the key leader.\nAll are processes of their own.\n", s.nodes.Nodes, s.nodes.Kind.Plural())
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
		s.title("All %d nodes are up.", s.nodes.Nodes)
	}
	switch {
	case e.Fault != nil:
		s.fault(e)
	case e.Attempt != nil:
		s.attempt(e.At, e.Attempt)
	}
}

func (s *story) fault(e chaos.Event) {
	if e.Over {
		if s.killed > 0 {
			s.killed = 0
			s.title("The nodes start again. They may have forgotten locks, so they wait at first.")
		}
		s.line(e.At, "%s", s.paint.good(chaos.Target(e.Fault)+" back"))
		return
	}
	s.killed += len(e.Fault.Nodes)
	if left := s.nodes.Nodes - s.killed; left > s.nodes.Nodes/2 {
		s.title("%d nodes are killed: %d of %d still decide.", s.killed, left, s.nodes.Nodes)
	} else {
		s.title("One more is killed: %d of %d are not enough.", left, s.nodes.Nodes)
	}
	s.line(e.At, "%s", s.paint.bad("kill "+chaos.Target(e.Fault)))
}

func (s *story) attempt(at time.Duration, a *history.Attempt) {
	name := s.paint.actor(a.Client, names[a.Client])
	switch {
	case a.Own && !a.Wait: // the demo does not show these
	case a.Error != "" && !s.refused:
		s.refused = true
		s.line(at, "%s gets no lock in %s, and the error says why:", name, report.Short(a.Returned-a.Called))
		fmt.Fprint(s.out, entry("          ", plain, a.Error))
	case a.Error != "":
		s.line(at, "%s gets no lock in %s", name, report.Short(a.Returned-a.Called))
	case a.Ended == 0:
		s.line(at, "%s holds %s, fence %d, after %s", name, a.Keys[0], a.Fence, report.Short(a.Returned-a.Called))
	case a.Lost:
		s.line(at, "%s %s", name, s.paint.bad("learns that its lease on "+a.Keys[0]+" is lost, in time"))
	}
}
