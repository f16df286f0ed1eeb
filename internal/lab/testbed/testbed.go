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

	"github.com/hashicorp/go-multierror"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// ErrUnsupported is matched by errors of operations that this kind of node does not have.
var ErrUnsupported = errors.New("not supported")

// ErrMissing is matched by errors of Start when this machine lacks what the nodes need: a Docker
// engine or redis-server.
var ErrMissing = errors.New("not available on this machine")

// Data says what a killed node still has when it starts again.
type Data bool

const (
	Keep   Data = true  // what it had written to disk
	Forget Data = false // nothing
)

// Spec describes a Bed.
type Spec struct {
	Kind   Kind
	Layout Layout // with replicas, it says how many nodes there are, and they have no Link or Clock
	Nodes  int
	// Variants say how the servers of a layout with replicas differ from those of the manual.
	Variants []Variant
	// Proxied puts a proxy in front of each node, so that its Link can be broken. Embedded nodes
	// always have one.
	Proxied bool
	// Tap, if not nil, watches what clients send. It puts a proxy in front of every server.
	Tap *Tap
	// Clocks gives each node a clock that can be set: Process nodes on Linux, with a C compiler.
	Clocks bool
	Faults []Fault // sets Proxied and Clocks, and raises Nodes, when one of these faults needs that
	// Args are more arguments for redis-server. They win over the manual's files, and over the
	// arguments by which independent masters have every write on disk before its reply. Embedded nodes
	// and Sentinels ignore them.
	Args []string
}

// forFaults returns the spec with all that its faults need.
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

// isolates reports whether a fault cuts a master off, which takes proxies between the servers.
func (s Spec) isolates() bool {
	return slices.ContainsFunc(s.Faults, func(f Fault) bool { return f.Kind == Isolate })
}

// serverArgs are the arguments of a redis-server, but for its address and its files.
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
	spec    Spec // zero if the nodes were running before
	nodes   []*Node
	urls    []string  // what clients dial, unless each node has an address of its own
	shards  []*shard  // the nodes, if they have replicas
	servers []*Server // of which these consist
	program *program  // that writes other data; nil without that variant
	network *network  // between these servers; nil if they reach each other directly
	dir     string    // of Docker and Process nodes
	lock    int       // descriptor that keeps dir from Clean

	closing sync.Once
	closed  error
}

// Start starts the nodes and returns when all of them answer. If one fails or ctx ends, none is
// left. It first removes what crashed runs left behind.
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
	newBackend, err := b.prepare(ctx, spec)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start %s nodes: %w", spec.Kind, err), b.Close())
	}
	if spec.Layout == Independent {
		err = b.startIndependent(ctx, spec, newBackend)
	} else if err = b.startLayout(ctx, spec, newBackend); err != nil {
		err = fmt.Errorf("start %s:%s: %w", spec.Kind, spec.Layout, err)
	}
	if err != nil {
		return nil, errors.Join(err, b.Close())
	}
	return b, nil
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
			if b.nodes[i], err = startNode(starting, i, spec, master); err != nil {
				fail(fmt.Errorf("start %s node %d of %d: %w", spec.Kind, i+1, spec.Nodes, err))
			}
		})
	}
	all.Wait()
	return context.Cause(starting)
}

// newBackend makes the backend of a server that will listen on port.
type newBackend func(port int, own setup) (backend, error)

// prepare returns what makes the nodes' backends.
func (b *Bed) prepare(ctx context.Context, spec Spec) (_ newBackend, err error) {
	if spec.Kind == Embedded {
		return func(port int, _ setup) (backend, error) { return memoryNode{memory.New(localAddr(port))}, nil }, nil
	}
	if _, err := Clean(ctx); err != nil {
		return nil, err
	}
	if b.dir, b.lock, err = ownedDir(); err != nil {
		return nil, err
	}
	if spec.Kind == Docker {
		return containers(ctx, spec, b.dir)
	}
	return processes(ctx, spec, b.dir)
}

// Kind is what the nodes run as; "" for attached nodes.
func (b *Bed) Kind() Kind { return b.spec.Kind }

// Layout is how servers make up the nodes; Independent for attached nodes.
func (b *Bed) Layout() Layout { return b.spec.Layout }

// Describe names the servers, for people.
func (b *Bed) Describe() string {
	spec := b.spec
	spec.Nodes = len(b.nodes)
	return spec.Describe()
}

// Nodes returns the nodes in order.
func (b *Bed) Nodes() []*Node { return slices.Clone(b.nodes) }

// Addrs returns what redlock.Dial takes: host:port of each node, or URLs. Those of attached nodes
// and of nodes with replicas may contain passwords. That of a cluster stands for all of its nodes.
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

// Close removes the nodes and all that they left. Attached nodes go on running. Later calls return
// the first one's error.
func (b *Bed) Close() error {
	b.closing.Do(func() {
		b.program.close()
		var all multierror.Group
		for _, n := range b.everyNode() {
			all.Go(n.close)
		}
		b.closed = errors.Join(all.Wait().WrappedErrors()...)
		b.network.close()
		if b.dir != "" {
			b.closed = errors.Join(b.closed, os.RemoveAll(b.dir), syscall.Close(b.lock))
		}
	})
	return b.closed
}

// ProcessorTime is what the servers of Process nodes have used since their last start. It is known
// after Close.
func (b *Bed) ProcessorTime() (cpu time.Duration) {
	for _, n := range b.everyNode() {
		if p, ok := n.backend.(*process); ok {
			cpu += p.cmd.ProcessState.UserTime() + p.cmd.ProcessState.SystemTime()
		}
	}
	return cpu
}
