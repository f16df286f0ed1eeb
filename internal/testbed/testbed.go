// Package testbed runs independent Redis nodes on this machine and breaks them.
// [Start] starts nodes, and [Attach] takes nodes that run already. [ParseFault] reads faults,
// [Bed.Plan] chooses the nodes that they hit, and [Bed.Inject] carries out the plan.
// [StartWorker] starts another process of this program, and exchanges JSON messages with it.
package testbed

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/hashicorp/go-multierror"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// ErrUnsupported is matched by errors of operations that this kind of node does not have.
var ErrUnsupported = errors.New("not supported by this node")

// ErrMissing is matched by errors of Start when this machine lacks what the nodes need: a Docker
// engine or redis-server.
var ErrMissing = errors.New("missing on this machine")

// Kind is what a node runs as.
type Kind string

const (
	Docker   Kind = "docker"   // a container
	Process  Kind = "process"  // a redis-server process, child of this one
	Embedded Kind = "embedded" // miniredis in this process: no measure of speed
)

// Plural names nodes of this kind, for people.
func (k Kind) Plural() string {
	return map[Kind]string{Docker: "Redis containers", Process: "redis-server processes",
		Embedded: "nodes in memory, which are slower than Redis", "": "running nodes"}[k]
}

// ParseKind reads the name of a kind, in any case.
func ParseKind(s string) (Kind, error) {
	switch k := Kind(strings.ToLower(strings.TrimSpace(s))); k {
	case Docker, Process, Embedded:
		return k, nil
	}
	return "", fmt.Errorf("unknown kind of node %q: want docker, process or embedded", s)
}

// Best returns the best kind that this machine can run with what it has. It tells logf why it
// cannot run a better one.
func Best(ctx context.Context, logf func(format string, args ...any)) Kind {
	_, err := Image(ctx, false, logf)
	if err == nil {
		return Docker
	}
	logf("no docker nodes: %v", err)
	if _, err := findRedis("redis-server"); err != nil {
		logf("no process nodes: %v", err)
		return Embedded
	}
	return Process
}

// Data says what a killed node still has when it starts again.
type Data bool

const (
	Keep   Data = true  // what it had written to disk
	Forget Data = false // nothing
)

// Spec describes a Bed.
type Spec struct {
	Kind  Kind
	Nodes int
	// Proxied puts a proxy in front of each node, so that its Link can be broken. Embedded nodes
	// always have one.
	Proxied bool
	// Clocks gives each node a clock that can be set: Process nodes on Linux, with a C compiler.
	Clocks bool
	Faults []Fault // sets Proxied and Clocks, and raises Nodes, when one of these faults needs that
	// Args are more arguments for redis-server. They win over ours, by which every write is on disk
	// before its reply. Embedded nodes ignore them.
	Args []string
}

// Bed is a set of independent Redis nodes. It is safe for concurrent use.
type Bed struct {
	kind  Kind // "" when the nodes were running before
	nodes []*Node
	dir   string // of Docker and Process nodes
	lock  int    // descriptor that keeps dir from Clean

	closing sync.Once
	closed  error
}

// Start starts the nodes and returns when all of them answer. If one fails or ctx ends, none is
// left. It first removes what crashed runs left behind.
func Start(ctx context.Context, spec Spec) (*Bed, error) {
	for _, f := range spec.Faults {
		spec.Proxied = spec.Proxied || f.part() == "link"
		spec.Clocks = spec.Clocks || f.part() == "clock"
		for _, node := range f.Members() {
			spec.Nodes = max(spec.Nodes, node+1)
		}
	}
	if spec.Clocks && spec.Kind != Process {
		return nil, fmt.Errorf("set clocks of %s nodes: %w: it takes process nodes", spec.Kind, ErrUnsupported)
	}
	c := &Bed{kind: spec.Kind, nodes: make([]*Node, spec.Nodes)}
	newBackend, err := c.prepare(ctx, spec)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start %s nodes: %w", spec.Kind, err), c.Close())
	}
	starting, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var all sync.WaitGroup
	for i := range c.nodes {
		all.Go(func() {
			var err error
			if c.nodes[i], err = startNode(starting, i, spec, newBackend); err != nil {
				fail(fmt.Errorf("start %s node %d of %d: %w", spec.Kind, i+1, spec.Nodes, err))
			}
		})
	}
	all.Wait()
	if starting.Err() != nil {
		return nil, errors.Join(context.Cause(starting), c.Close())
	}
	return c, nil
}

// prepare returns what makes the nodes' backends.
func (c *Bed) prepare(ctx context.Context, spec Spec) (newBackend func(port int) (backend, error), err error) {
	if spec.Kind == Embedded {
		return func(port int) (backend, error) { return memoryNode{memory.New(localAddr(port))}, nil }, nil
	}
	if _, err := Clean(ctx); err != nil {
		return nil, err
	}
	if c.dir, c.lock, err = ownedDir(); err != nil {
		return nil, err
	}
	if spec.Kind == Docker {
		return containers(ctx, spec, c.dir)
	}
	return processes(ctx, spec, c.dir)
}

// serverArgs are the arguments of every redis-server.
func (s Spec) serverArgs() []string {
	return append([]string{"--save", "", "--maxmemory-policy", "noeviction", "--appendonly", "yes", "--appendfsync", "always"}, s.Args...)
}

// Kind is what the nodes run as; "" for attached nodes.
func (c *Bed) Kind() Kind { return c.kind }

// Nodes returns the nodes in order.
func (c *Bed) Nodes() []*Node { return slices.Clone(c.nodes) }

// Addrs returns what redlock.Dial takes: host:port, or for attached nodes URLs, which may contain
// passwords.
func (c *Bed) Addrs() []string {
	addrs := make([]string, len(c.nodes))
	for i, n := range c.nodes {
		addrs[i] = n.url
	}
	return addrs
}

// Close removes the nodes and all that they left. Attached nodes go on running. Later calls return
// the first one's error.
func (c *Bed) Close() error {
	c.closing.Do(func() {
		var all multierror.Group
		for _, n := range c.nodes {
			if n != nil { // else it never started
				all.Go(n.close)
			}
		}
		c.closed = errors.Join(all.Wait().WrappedErrors()...)
		if c.dir != "" {
			c.closed = errors.Join(c.closed, os.RemoveAll(c.dir), syscall.Close(c.lock))
		}
	})
	return c.closed
}
