package testbed

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"reflect"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// A parsed fault formats back to its original text.
func TestParseFault(t *testing.T) {
	for _, s := range []string{
		"kill:2@5s+3s", "kill:1:empty@5s", "pause:minority@10s+5s", "slow:#3:20ms@0s", "kill:next@1s+1s/5s", "flush:all@1s/2s",
		"clock-step:1:-2s@1s", "clock-rate:all:1.08@1s+2s", "pause:holder@5s+3s", "kill:client@5s", "black-hole:majority@200ms",
		"nodes:1-3@5s", "kill:operator@5s",
	} {
		f, err := ParseFault(s)
		if err != nil || f.String() != s {
			t.Errorf("%s: got %s, %v", s, f, err)
		}
	}
	for s, want := range map[string]string{
		"kill:2":            "missing @START",
		"explode:1@5s":      `unknown fault "explode"`,
		"kill@5s":           `unknown target ""`,
		"kill:0@5s":         `unknown target "0"`,
		"kill:n3@5s":        `unknown target "n3"`,
		"nodes:1-3x@5s":     `unknown target "1-3x"`,
		"nodes:1-16@5s":     `unknown target "1-16"`,
		"kill:1@5":          `"5" is not a duration`,
		"kill:1@5s+0s":      `"0s" is not a duration`,
		"kill:1:full@5s":    `"empty"`,
		"pause:1:3s@5s":     "no value",
		"slow:1@5s":         "slow:1:20ms@5s",
		"slow:1:-20ms@5s":   "slow:1:20ms@5s",
		"clock-rate:1:0@5s": "factor",
		"flush:1@5s+1s":     "no +LENGTH",
		"cut:client@5s":     "only pause, kill, cut:holder and slow:client",
		"kill:1@1s/2s":      "needs a +LENGTH",
		"kill:client@1s+1s": "no +LENGTH",
		"kill:1@1s+2s/2s":   "shorter",
	} {
		_, err := ParseFault(s)
		if err == nil || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), "such as kill:2@5s+3s") {
			t.Errorf("%s: got %v, want %s and the right form", s, err, want)
		}
	}
}

func parse(t *testing.T, texts ...string) (faults []Fault) {
	t.Helper()
	for _, s := range texts {
		f, err := ParseFault(s)
		if err != nil {
			t.Fatal(err)
		}
		faults = append(faults, f)
	}
	return faults
}

// The seed alone determines which nodes are targeted. Two faults never affect the same part of a node
// at the same time.
func TestPlan(t *testing.T) {
	faults := parse(t, "kill:2@1s+5s", "pause:minority@2s+1s", "slow:all:1ms@0s", "kill:next@8s+1s/2s", "flush:#5@15s")
	c := start(t, Spec{Kind: Embedded, Nodes: 5, Faults: faults})
	plans := map[string]bool{}
	for seed := range uint64(20) {
		plan, err := c.Plan(faults, 16*time.Second, seed)
		if err != nil {
			t.Fatal(err)
		}
		again, _ := c.Plan(faults, 16*time.Second, seed)
		if !reflect.DeepEqual(plan, again) {
			t.Fatalf("seed %d gives two plans", seed)
		}
		var order []int
		for i := range plan {
			for j := range i {
				if plan[i].conflicts(plan[j]) && plan[i].From <= plan[j].Until {
					t.Errorf("seed %d: %v and %v hit the same node at one time", seed, plan[i], plan[j])
				}
			}
			if plan[i].Fault.Target == "next" {
				order = append(order, plan[i].Nodes...)
			}
		}
		if want := []int{0, 1, 2, 3}; !reflect.DeepEqual(order, want) {
			t.Errorf("a rolling restart hits %v, want %v", order, want)
		}
		plans[fmt.Sprint(plan[1].Nodes)] = true
	}
	if len(plans) < 5 {
		t.Errorf("20 seeds hit %d different pairs of nodes", len(plans))
	}
	plain := start(t, Spec{Kind: Embedded, Nodes: 2})
	plan, err := plain.Plan(parse(t, "nodes:2-2@1s", "kill:all@2s"), time.Minute, 1)
	if err != nil || !reflect.DeepEqual(plan[1].Nodes, []int{1}) {
		t.Errorf("got %v, %v; want a fault of the only node in the list", plan, err)
	}
	for fault, want := range map[string]string{
		"clock-step:1:1s@1s": "process nodes", "kill:3@1s": "of 2 nodes", "kill:#3@1s": "#1 to #2",
		"kill:minority@1s": "at least 3 nodes", "kill:1@30s": "which lasts 30s",
	} {
		if _, err := plain.Plan(parse(t, fault), 30*time.Second, 1); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %s", fault, err, want)
		}
	}
}

// Faults start on time, are reported, and are undone if the run ends first.
func TestInject(t *testing.T) {
	faults := parse(t, "kill:#1@0s", "pause:#2@0s", "cut:#3@0s", "black-hole:#4@0s", "kill:#5@20ms+10ms", "kill:#5@1h+1s")
	c := start(t, Spec{Kind: Embedded, Nodes: 5, Faults: faults})
	plan, err := c.Plan(faults, 2*time.Hour, 1)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	last := map[string]Injection{}
	active := 0
	err = c.Inject(ctx, plan, nil, func(i Injection) {
		if last[i.Fault.String()] = i; i.Active.IsZero() || !i.Stopping.IsZero() && i.Fault.Length == 0 {
			return
		}
		active++
		if active < 7 { // four open-ended faults report once each, and the short one three times
			return
		}
		cancel()
		for node, broken := range []bool{
			refuses(c.Addrs()[0]), silent(t, c.Addrs()[1]), refuses(c.Addrs()[2]), silent(t, c.Addrs()[3]), get(t, c.Addrs()[4], "k") == "",
		} {
			if !broken {
				t.Errorf("node %d is not as its fault wants it", node+1)
			}
		}
	})
	if err != nil || len(last) != 5 {
		t.Errorf("got %d faults, %v; want 5", len(last), err)
	}
	for fault, i := range last {
		if i.Started.After(i.Active) || i.Active.After(i.Stopping) || i.Stopping.After(i.Over) || i.Started.IsZero() {
			t.Errorf("%s: got the times %v, %v, %v, %v", fault, i.Started, i.Active, i.Stopping, i.Over)
		}
	}
	for _, addr := range c.Addrs() {
		get(t, addr, "k")
	}
}

// slowStarter is a node that takes 8 s to start, and then has a restart wait of 2 s.
type slowStarter struct{ memoryNode }

func (s slowStarter) start(ctx context.Context, data Data) error {
	time.Sleep(8 * time.Second)
	return s.memoryNode.start(ctx, data)
}

type waitingClient struct{ client }

func (waitingClient) AwaitLocking(context.Context) time.Time {
	time.Sleep(2 * time.Second)
	return time.Now()
}

// The planned gap begins when locking resumes. Faults that were planned to overlap still do.
func TestGapsFollowRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := &Bed{}
		for i := range 2 {
			node := memoryNode{memory.New(localAddr(i))}
			testutil.Must(t, node.start(t.Context(), Forget))
			b.nodes = append(b.nodes, newNode(i, i, login{}, node))
		}
		defer b.Close()
		b.nodes[0].backend = slowStarter{b.nodes[0].backend.(memoryNode)}

		plan, err := b.Plan(parse(t, "kill:#1@1s+5s/15s", "pause:#2@2s+1s/15s"), 30*time.Second, 1)
		testutil.Must(t, err)
		for n := range plan {
			plan[n].KeepsGap = true
		}

		began := time.Now()
		var starts []time.Duration
		testutil.Must(t, b.Inject(t.Context(), plan, waitingClient{}, func(i Injection) {
			if i.Active.IsZero() {
				starts = append(starts, i.Started.Sub(began))
			}
		}))
		if got, want := fmt.Sprint(starts), "[1s 2s 26s 27s]"; got != want {
			t.Errorf("the faults began at %s, want %s", got, want)
		}
	})
}

// A link can be slow, drop all bytes or drop only replies, and then recovers fully.
func TestLink(t *testing.T) {
	c := start(t, Spec{Kind: Embedded, Nodes: 1, Proxied: true})
	n := c.Nodes()[0]
	set(t, n, "k", 0)
	began := time.Now()
	n.Link.Set(memory.Healthy, 40*time.Millisecond)
	if get(t, n.Addr(), "k") != "v" || time.Since(began) < 40*time.Millisecond {
		t.Errorf("a slow round trip took %v, want at least 40ms", time.Since(began))
	}
	for _, c := range []struct {
		name    string
		fault   memory.Fault
		arrives bool
	}{{"black hole", memory.BlackHole, false}, {"lost replies", memory.DropReplies, true}} {
		n.Link.Set(c.fault, 0)
		conn, err := net.Dial("tcp", n.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		fmt.Fprintf(conn, "*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$1\r\nv\r\n", len(c.name), c.name)
		conn.SetReadDeadline(time.Now().Add(50 * time.Millisecond))
		if _, err := conn.Read(make([]byte, 1)); !os.IsTimeout(err) {
			t.Errorf("%s: got %v, want silence", c.name, err)
		}
		if keys, err := n.RemoveKeys(t.Context(), c.name); err != nil || len(keys) == 1 != c.arrives {
			t.Errorf("%s: the node has %q, %v; want the request to arrive: %v", c.name, keys, err, c.arrives)
		}
		n.Link.Set(memory.Healthy, 0)
		conn.SetReadDeadline(time.Now().Add(5 * time.Second))
		if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, io.EOF) && !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("%s: got %v on a connection that lost bytes, want it closed", c.name, err)
		}
		get(t, n.Addr(), "k")
	}
}

// workerVariable makes this test binary a worker.
const workerVariable = "QUORUMLOCK_TEST_WORKER"

// beWorker echoes its task and every later message. The task "fail" makes it fail, and "hang" makes it
// ignore the end of its input.
func beWorker() {
	pipe := NewPipe(os.Stdin, os.Stdout)
	task := ""
	for message := ""; pipe.Receive(&message) == nil; _ = pipe.Send(message) {
		if task == "" {
			task = message
		}
	}
	switch task {
	case "fail":
		os.Stderr.WriteString("context\nredlock: no nodes\n")
		os.Exit(1)
	case "hang":
		time.Sleep(time.Minute)
	}
}

func work(t *testing.T, task string) *Worker {
	t.Helper()
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), workerVariable+"=1")
	w, err := StartWorker("worker 1", cmd, task)
	if err != nil {
		t.Fatal(err)
	}
	if got := receive(t, w); got != task {
		t.Fatalf("got %q, want the task", got)
	}
	return w
}

func receive(t *testing.T, w *Worker) (message string) {
	t.Helper()
	if err := w.Receive(&message); err != nil {
		t.Fatal(err)
	}
	return message
}

// A worker exchanges messages until it is told to stop, and its exit status shows whether it succeeded.
func TestWorker(t *testing.T) {
	for task, want := range map[string]string{"work": "", "fail": "worker 1 failed (exit status 1): redlock: no nodes", "hang": "did not finish in time"} {
		t.Run(task, func(t *testing.T) {
			t.Parallel()
			w := work(t, task)
			w.Send("more")
			if got := receive(t, w); got != "more" {
				t.Errorf("got %q, want more", got)
			}
			timeout := time.Minute
			if task == "hang" {
				timeout = time.Millisecond
			}
			w.Stop(timeout)
			if err := w.Receive(new(string)); !errors.Is(err, io.EOF) {
				t.Errorf("got %v, want the end", err)
			}
			if err := w.Wait(); want == "" && err != nil || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
				t.Errorf("got %v, want %q", err, want)
			}
			if _ = w.Kill(); w.killed.Load() {
				t.Error("it is killed after its end, when its process id may be another's")
			}
		})
	}
}

// client implements Clients for a single worker.
type client struct{ *Worker }

func (c client) Find(context.Context, Fault) (Victim, string) { return c.Worker, c.Name }
func (client) Ready(context.Context)                          {}
func (client) AwaitLocking(context.Context) time.Time         { return time.Time{} }
func (client) Change(context.Context, []int) error            { return nil }
func (client) FailOver(context.Context) error                 { return nil }

// A fault pauses or kills a client.
func TestFaultsOfClients(t *testing.T) {
	c, w := start(t, Spec{Kind: Embedded, Nodes: 1}), work(t, "work")
	observe := func(i Injection) {
		switch {
		case i.Client != w.Name:
			t.Errorf("got client %q", i.Client)
		case i.Fault.Kind == Pause && i.Stopping.IsZero() && !i.Active.IsZero():
			w.Send("meanwhile")
		case i.Fault.Kind == Pause && !i.Over.IsZero():
			if got := receive(t, w); got != "meanwhile" {
				t.Errorf("got %q after the pause", got)
			}
		}
	}

	// Inject the faults separately, so that the worker replies before it is killed.
	for _, fault := range []string{"pause:holder@0s+100ms", "kill:client@0s"} {
		plan, err := c.Plan(parse(t, fault), time.Second, 1)
		if err != nil {
			t.Fatal(err)
		}
		if err := c.Inject(t.Context(), plan, client{w}, observe); err != nil {
			t.Error(err)
		}
	}
	if err := w.Wait(); err != nil || w.cmd.ProcessState.Success() {
		t.Errorf("got %v (%v), want a killed worker and no error", err, w.cmd.ProcessState)
	}
}

// A user's nodes are killed and started by the user's commands, reached through a proxy, and never
// lose their data.
func TestAttach(t *testing.T) {
	own := start(t, Spec{Kind: Embedded, Nodes: 2})
	file := filepath.Join(t.TempDir(), "said")
	t.Setenv("SAID", file)
	told := make(chan os.Signal, 1)
	signal.Notify(told, syscall.SIGUSR1)
	go func() { // simulates the effect of the commands
		<-told
		_ = own.nodes[0].Kill(t.Context())
		<-told
		_ = own.nodes[0].Start(t.Context(), Keep)
	}()
	tunnel, err := net.Listen("tcp", "127.0.0.1:0") // accepts connections even while the node is dead
	if err != nil {
		t.Fatal(err)
	}
	defer tunnel.Close()
	go func() { _ = new(memory.Link).Relay(tunnel, new(net.Dialer).DialContext, own.Addrs()[0]) }()
	faults := parse(t, "kill:#1@0s+10ms", "slow:all:30ms@0s+1ms")
	c, err := Attach(t.Context(), Existing{
		Addrs: []string{tunnel.Addr().String(), "redis://user:secret@" + own.Addrs()[1] + "/0"}, Faults: faults,
		KillCommand: `echo kill $REDLOCK_NODE $REDLOCK_ADDR >>"$SAID"; kill -USR1 $PPID`, StartCommand: `echo start $REDLOCK_NODE >>"$SAID"; kill -USR1 $PPID`,
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if r, proxy := c.Route(), c.Nodes()[1].Link.addr; r.Addrs[1] != "redis://user:secret@"+proxy+"/0" || r.Names[proxy] != own.Addrs()[1] {
		t.Errorf("got %v, want the URL of the proxy, %s", r, proxy)
	}
	plan, err := c.Plan(faults, time.Second, 1)
	if err == nil {
		err = c.Inject(t.Context(), plan, nil, func(Injection) {})
	}
	said, _ := os.ReadFile(file)
	if want := "kill 1 " + tunnel.Addr().String() + "\nstart 1\n"; err != nil || string(said) != want {
		t.Errorf("got the commands %q, %v; want %q", said, err, want)
	}
	// A command that kills nothing does not count as a fault, and neither does a node that something
	// else restarts.
	for _, command := range []string{"exit 3", "true"} {
		if c, err = Attach(t.Context(), Existing{Addrs: own.Addrs(), KillCommand: command, StartCommand: "true"}); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if failed, err := c.nodes[0].Kill(ctx), c.nodes[0].Start(t.Context(), Keep); failed == nil || err != nil {
			t.Errorf("%s: got %v, and then %v", command, failed, err)
		}
	}
	err = errors.Join(own.nodes[0].Kill(t.Context()), c.nodes[0].Kill(t.Context()), own.nodes[0].Start(t.Context(), Keep))
	if again := c.nodes[0].Start(t.Context(), Keep); err != nil || again == nil {
		t.Errorf("got %v, and then %v for a node that runs again", err, again)
	}
	if c, err = Attach(t.Context(), Existing{Addrs: own.Addrs()}); err != nil {
		t.Fatal(err)
	}
	for fault, want := range map[string]string{
		"flush:1@0s": "started for this run", "nodes:1-2@0s": "started for this run",
		"pause:1@0s": "--docker-label", "kill:1@0s": "--kill-cmd", "cut:1@0s": "proxy",
	} {
		if _, err := c.Plan(parse(t, fault), time.Second, 1); !errors.Is(err, ErrUnsupported) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %s", fault, err, want)
		}
	}
	if err := c.Nodes()[0].Flush(t.Context()); !errors.Is(err, ErrUnsupported) {
		t.Errorf("flush: got %v, want it refused", err)
	}
}
