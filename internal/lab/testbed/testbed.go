// Package testbed runs Redis nodes on this machine and injects faults into them. It supports
// independent masters, a master with replicas behind Sentinel, and Redis Cluster.
//
// [Start] starts nodes, and [Attach] uses nodes that are already running. [ParseFault] parses a fault,
// [Bed.Plan] chooses the nodes that faults target, and [Bed.Inject] executes the plan.
// [StartWorker] starts another instance of this program and exchanges JSON messages with it.
//
// fault.go defines the fault syntax, and action.go what each fault does. layout.go, sentinel.go and
// cluster.go start servers with replicas from the manual's configuration files (see conf.go), and
// shard.go injects their faults.
package testbed

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/parallel"
)

// ErrUnsupported means that this kind of node does not support an operation.
var ErrUnsupported = errors.New("not supported")

// ErrMissing means that this machine lacks what the nodes need: a Docker engine or redis-server.
var ErrMissing = errors.New("not available on this machine")

// Data says whether a killed node keeps its data when it restarts.
type Data bool

const (
	Keep   Data = true  // restart with the data that was written to disk
	Forget Data = false // restart empty
)

// Spec describes a Bed.
type Spec struct {
	Kind   Kind
	Layout Layout // a layout with replicas determines the number of nodes, which have no Link or Clock
	Nodes  int
	// Variants specify how the servers of a layout with replicas differ from the manual's
	// configuration.
	Variants []Variant
	// Proxied puts a proxy in front of each node, so that its Link can be broken. Embedded nodes
	// always have one.
	Proxied bool
	// Tap, if not nil, watches what clients send. It puts a proxy in front of every server.
	Tap *tap.Tap
	// Clocks gives each node an adjustable clock. It requires Process nodes, Linux and a C compiler.
	Clocks bool
	Faults []Fault // sets Proxied and Clocks, and raises Nodes, if any of these faults requires it
	// Args are extra arguments for redis-server. They override the manual's files, and the arguments
	// that make independent masters sync every write to disk. Embedded nodes and Sentinels ignore them.
	Args []string

	// Optional means that nobody asked for this Kind. If containers then fail to start, Start returns a
	// [NoContainersError], and the caller should use the [Fallback].
	Optional bool
	// Progress, if not nil, is told about slow steps, such as pulling an image.
	Progress func(format string, args ...any)
}

func (s Spec) logf(format string, args ...any) {
	if s.Progress != nil {
		s.Progress(format, args...)
	}
}

// NeedsEveryNode reports whether s asks for one or two independent masters, so that locking stops if any of them fails.
func (s Spec) NeedsEveryNode() bool { return s.Layout == Independent && (s.Nodes == 1 || s.Nodes == 2) }

// forFaults returns the spec extended with whatever its faults need.
func (s Spec) forFaults() Spec {
	s.Proxied = s.Proxied || s.Tap != nil
	for _, f := range s.Faults {
		s.Proxied = s.Proxied || f.part() == "link"
		s.Clocks = s.Clocks || f.part() == "clock"
		for _, node := range f.Configuration() {
			s.Nodes = max(s.Nodes, node+1)
		}
	}
	return s
}

// isolates reports whether a fault isolates a master, which requires proxies between the servers.
func (s Spec) isolates() bool {
	return slices.ContainsFunc(s.Faults, func(f Fault) bool { return f.Kind == Isolate })
}

// serverArgs returns the arguments of a redis-server, except for its address and files.
func (s Spec) serverArgs(own setup) []string {
	switch {
	case own.isSentinel:
		return []string{"--sentinel"}
	case own.conf != "":
		return s.Args
	}
	ours := []string{
		"--save", "",
		"--maxmemory-policy", "noeviction",
		"--appendonly", "yes",
		"--appendfsync", "always",
	}
	return slices.Concat(ours, s.Args)
}

// Bed is a set of Redis nodes. It is safe for concurrent use.
type Bed struct {
	// Now, if not nil, replaces time.Now for the times of injections. Set it before calling Inject.
	Now func() time.Time

	spec    Spec // zero for attached nodes
	nodes   []*Node
	urls    []string  // what clients dial, unless each node has an address of its own
	shards  []*shard  // the nodes, if they have replicas
	servers []*Server // the servers of those shards
	program *program  // writes other data; nil without that variant
	network *network  // links the servers; nil if they connect to each other directly
	dir     string    // directory for Docker and Process nodes
	lock    int       // a file descriptor whose lock protects dir from Clean

	mu         sync.Mutex   // guards containers
	containers []*container // all that the bed has created

	settling sync.Mutex // held while the shards are regrouped or checked
	wholeAt  time.Time  // guarded by settling; when checkWhole last succeeded

	closing sync.Once
	closed  error
}

// Start starts the nodes and waits until all of them respond. If one fails or ctx is done, it removes
// them all. It first removes anything that crashed runs left behind.
func Start(ctx context.Context, spec Spec) (*Bed, error) {
	if err := spec.checkVariants(); err != nil {
		return nil, err
	}
	if spec.Layout == Independent {
		spec = spec.forFaults()
	} else if err := spec.checkLayout(); err != nil {
		return nil, err
	}
	if spec.Clocks && spec.Kind != Process {
		return nil, fmt.Errorf("%w: clock faults require process nodes, not %s nodes", ErrUnsupported, spec.Kind)
	}

	b := &Bed{spec: spec}
	err := b.start(ctx, spec)
	if err == nil {
		return b, nil
	}
	if spec.Kind == Docker && ctx.Err() == nil {
		err = spec.explainDocker(err)
	}
	return nil, errors.Join(err, b.Close())
}

func (b *Bed) start(ctx context.Context, spec Spec) error {
	newBackend, err := b.prepare(ctx, spec)
	if err != nil {
		return fmt.Errorf("start %s nodes: %w", spec.Kind, err)
	}
	if spec.Layout == Independent {
		return b.startIndependent(ctx, spec, newBackend)
	}
	if err := b.startLayout(ctx, spec, newBackend); err != nil {
		return fmt.Errorf("start %s:%s: %w", spec.Kind, spec.Layout, err)
	}
	return nil
}

func (b *Bed) startIndependent(ctx context.Context, spec Spec, newBackend newBackend) error {
	b.nodes = make([]*Node, spec.Nodes)
	master := func(port int) (backend, error) { return newBackend(port, setup{}) }
	starting, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	var all sync.WaitGroup
	for i := range b.nodes {
		all.Go(func() {
			var err error
			b.nodes[i], err = startNode(starting, i, spec, master)
			if err != nil {
				fail(fmt.Errorf("start %s node %d of %d: %w", spec.Kind, i+1, spec.Nodes, err))
			}
		})
	}
	all.Wait()
	return context.Cause(starting)
}

// newBackend returns the backend for a server that will listen on port.
type newBackend func(port int, own setup) (backend, error)

// prepare returns the constructor for the nodes' backends.
func (b *Bed) prepare(ctx context.Context, spec Spec) (_ newBackend, err error) {
	if spec.Kind == Embedded {
		return func(port int, _ setup) (backend, error) { return memoryNode{memory.New(localAddr(port))}, nil }, nil
	}

	if _, err := Clean(ctx); err != nil {
		return nil, err
	}
	b.dir, b.lock, err = ownedDir()
	if err != nil {
		return nil, err
	}
	if spec.Kind == Docker {
		return b.prepareContainers(ctx, spec)
	}
	return processes(ctx, spec, b.dir)
}

func (b *Bed) now() time.Time {
	if b.Now == nil {
		return time.Now()
	}
	return b.Now()
}

// Kind returns how the nodes are run, or "" for attached nodes.
func (b *Bed) Kind() Kind { return b.spec.Kind }

// Layout returns how servers are grouped into nodes. It is Independent for attached nodes.
func (b *Bed) Layout() Layout { return b.spec.Layout }

// Describe returns a human-readable description of the servers.
func (b *Bed) Describe() string {
	spec := b.spec
	spec.Nodes = len(b.nodes)
	return spec.Describe()
}

// Nodes returns the nodes in order.
func (b *Bed) Nodes() []*Node { return slices.Clone(b.nodes) }

// Addrs returns the addresses for redlock.Dial, as host:port or URLs. A URL may contain a password. A
// cluster has one address for all its nodes.
func (b *Bed) Addrs() []string {
	if b.urls != nil {
		return slices.Clone(b.urls)
	}
	addrs := make([]string, len(b.nodes))
	for i, n := range b.nodes {
		addrs[i] = n.url
	}
	return addrs
}

// Close removes the nodes and their files. Attached nodes keep running. Later calls return the first
// call's error.
func (b *Bed) Close() error {
	b.closing.Do(func() {
		b.program.close()
		b.closed = errors.Join(parallel.Map(b.everyNode(), (*Node).close)...)
		b.network.close()
		if b.dir != "" {
			b.closed = errors.Join(b.closed, os.RemoveAll(b.dir), syscall.Close(b.lock))
		}
	})
	return b.closed
}

// ProcessorTime returns the CPU time that Process nodes have used since their last start. It is
// available after Close.
func (b *Bed) ProcessorTime() (cpu time.Duration) {
	for _, n := range b.everyNode() {
		if p, ok := n.backend.(*processNode); ok {
			cpu += p.cmd.ProcessState.UserTime() + p.cmd.ProcessState.SystemTime()
		}
	}
	return cpu
}
