package testbed

import (
	"context"
	"fmt"
	"net/url"
	"runtime"
	"slices"
	"time"

	"github.com/hashicorp/go-multierror"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/report"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// Layout is how servers are grouped into nodes. With replicas, a [Node] is a master together with its
// replicas, and operations on the node apply to its current master.
type Layout string

const (
	Independent Layout = ""         // each node is one server
	Sentinel    Layout = "sentinel" // one node: a master and two replicas, behind three Sentinels
	Cluster     Layout = "cluster"  // three nodes: a Redis Cluster of three shards with a replica each
)

// Replicas returns the number of replicas per node, which a variant may override.
func (l Layout) Replicas() int {
	switch l {
	case Sentinel:
		return 2
	case Cluster:
		return 1
	}
	return 0
}

// Replicas returns how many replicas each node has. With Migration, one node also has a spare.
func (s Spec) Replicas() int {
	if s.has(Machines) {
		return machines - 1
	}
	return s.Layout.Replicas()
}

// RunsInDocker reports whether the servers can run in containers on this machine. Servers with replicas
// use the host network, which requires Linux.
func (l Layout) RunsInDocker() bool { return l == Independent || runtime.GOOS == "linux" }

// Describe returns a human-readable description of the servers.
func (s Spec) Describe() (text string) {
	switch s.Layout {
	case Sentinel:
		text = "a master, 2 replicas and 3 Sentinels"
	case Cluster:
		text = fmt.Sprintf("a cluster of 3 masters and %d replicas", s.clusterSize()-clusterShards)
	default:
		text = report.Count(s.Nodes, s.Kind.Noun())
		if s.Kind == Embedded {
			text += " (slower than Redis)"
		}
		return text
	}
	for _, v := range s.Variants {
		text += ", " + string(v)
	}
	return text + " (" + report.Plural(s.Kind.Noun()) + ")"
}

// checkLayout returns an error if the servers of a layout with replicas cannot be started.
func (s Spec) checkLayout() error {
	for _, f := range s.Faults {
		if err := s.Layout.supports(f); err != nil {
			return fmt.Errorf("fault %s: %w", f, err)
		}
	}

	switch {
	case s.Kind == Embedded:
		return fmt.Errorf("%w: %s requires process or docker nodes", ErrUnsupported, s.Layout)
	case s.Kind == Docker && !s.Layout.RunsInDocker():
		return fmt.Errorf("%w: running %s in containers requires Linux, which is %w; use process nodes", ErrUnsupported, s.Layout, ErrMissing)
	case s.isolates() && runtime.GOOS != "linux": // other systems have only one loopback address
		return fmt.Errorf("%w: the isolate fault requires Linux, which is %w", ErrUnsupported, ErrMissing)
	}
	return nil
}

// supports returns an error if this layout does not support a fault.
func (l Layout) supports(f Fault) error {
	switch {
	case f.HitsClient():
		return nil
	case f.Kind == Move && l != Cluster:
		return fmt.Errorf("%w: %s requires a cluster started with --nodes cluster", ErrUnsupported, f.Kind)
	case f.Kind == PlannedFailover && l != Sentinel:
		return fmt.Errorf("%w: %s requires Sentinels started with --nodes sentinel", ErrUnsupported, f.Kind)
	case l == Independent && f.needsReplicas():
		return fmt.Errorf("%w: %s requires replicas started with --nodes sentinel or --nodes cluster", ErrUnsupported, f.Kind)
	case l != Independent && f.part() != "server":
		return fmt.Errorf("%w: %s requires independent masters", ErrUnsupported, f.Kind)
	case l == Cluster && f.Value == "empty":
		return fmt.Errorf("%w: a server that restarts without its data cannot rejoin the cluster", ErrUnsupported)
	}
	return nil
}

// setup is the extra configuration of a server in a layout. It is zero for an independent master.
type setup struct {
	conf       string // the text of its configuration file
	isSentinel bool
}

// builder starts the servers of a layout. The bed owns every server that it starts, even after an error.
type builder struct {
	bed        *Bed
	spec       Spec
	newBackend newBackend
}

// startLayout starts the servers of a layout with replicas, and waits until every node is able to fail
// over.
func (b *Bed) startLayout(ctx context.Context, spec Spec, newBackend newBackend) (err error) {
	if spec.isolates() || spec.Tap != nil {
		b.network = newNetwork(spec)
	}

	build := builder{bed: b, spec: spec, newBackend: newBackend}
	start := build.sentinelGroup
	if spec.Layout == Cluster {
		start = build.cluster
	}
	err = whileChecking(ctx, b.CheckContainers, func(ctx context.Context) (err error) {
		b.shards, err = start(ctx)
		if err != nil {
			return err
		}
		return b.Settle(ctx)
	})
	if err != nil {
		return err
	}

	admin := spec.login(adminLogin)
	for i, s := range b.shards {
		options := &redis.Options{Addr: "master", Dialer: s.dialMaster, Username: admin.user, Password: admin.password}
		b.nodes = append(b.nodes, &Node{index: i, addr: s.name, options: options, backend: s})
	}
	b.urls = []string{b.url(clientLogin)}

	if spec.has(OtherData) {
		b.program, err = b.startProgram(ctx)
	}
	return err
}

// Settle waits for up to a minute until every node with replicas has recovered and could fail over
// again. No server may have an active fault.
func (b *Bed) Settle(ctx context.Context) error {
	return await(ctx, func() error {
		b.settling.Lock()
		defer b.settling.Unlock()
		if b.spec.has(Migration) {
			if err := b.regroup(ctx); err != nil {
				return err
			}
		}
		return b.checkWhole(ctx)
	})
}

// AwaitCalm blocks until every node with replicas has recovered from an interruption that has just ended, or ctx is
// done. It returns when that was seen, or else the current time. Unlike Settle, it may be called while faults are being
// injected. The nodes may then be whole only for the moment between two faults, so a check by Settle counts too.
func (b *Bed) AwaitCalm(ctx context.Context) time.Time {
	const declaring = 2 * time.Second // Servers that have just been interrupted may take a moment to declare a failure.
	earliest := b.now().Add(declaring)

	for pause := declaring; timing.Sleep(ctx, pause); pause = probeInterval {
		b.settling.Lock()
		if b.wholeAt.Before(earliest) {
			_ = b.checkWhole(ctx)
		}
		wholeAt := b.wholeAt
		b.settling.Unlock()

		if !wholeAt.Before(earliest) {
			return wholeAt
		}
	}
	return b.now()
}

// checkWhole returns nil if every shard is ready for a failover. settling must be held.
func (b *Bed) checkWhole(ctx context.Context) error {
	for _, s := range b.shards {
		if err := s.checkWhole(ctx); err != nil {
			return err
		}
	}
	b.wholeAt = b.now()
	return nil
}

// machines is the number of machines in the Machines variant.
const machines = 3

// machineOf returns the machine address for the nth server to be started, counting from 0.
func (b builder) machineOf(n int) string {
	if b.spec.has(Machines) {
		// Shift each round of three servers by one machine. A cluster then has a master on each machine,
		// and that master's replicas on the others.
		n = (n + n/machines) % machines
	}
	return fmt.Sprint("127.0.0.", 10+n)
}

// startServers starts count servers concurrently, with the manual's configuration file that has this
// title. complete adds each server's own settings.
func (b builder) startServers(ctx context.Context, count int, title string, complete func(s *Server, conf string) (string, error)) ([]*Server, error) {
	shared, err := b.spec.conf(title)
	if err != nil {
		return nil, err
	}

	servers := make([]*Server, count)
	var all multierror.Group
	for i := range servers {
		number := len(b.bed.servers)
		s := &Server{isSentinel: title == sentinelConf, machine: b.machineOf(number), network: b.bed.network}
		servers[i] = s
		b.bed.servers = append(b.bed.servers, s)
		all.Go(func() (err error) {
			s.node, err = startNode(ctx, number, b.spec, func(port int) (_ backend, err error) {
				s.port, err = s.network.expose(s.machine, port)
				if err != nil {
					return nil, err
				}
				conf, err := complete(s, shared+s.announcement())
				if err != nil {
					return nil, err
				}
				return b.newBackend(port, setup{conf: conf, isSentinel: s.isSentinel})
			})
			return err
		})
	}

	if failed := all.Wait().WrappedErrors(); len(failed) > 0 {
		return nil, failed[0] // the others usually have the same cause
	}
	return servers, nil
}

// announcement returns the configuration lines that make other servers connect to s through its proxy,
// and that let the proxies identify a connection's source machine. It returns "" if there are no
// proxies.
func (s *Server) announcement() string {
	if s.network == nil {
		return ""
	}
	announce := "replica-announce"
	if s.isSentinel {
		announce = "sentinel announce"
	}
	lines := fmt.Sprintf("%s-ip 127.0.0.1\n%[1]s-port %d\n", announce, s.port)
	if s.network.hasMachines {
		lines += "bind-source-addr " + s.machine + "\n"
	}
	return lines
}

// url returns the address through which a client looks up the masters.
func (b *Bed) url(as login) string {
	as = b.spec.login(as)
	asked := b.shards[0].authorities
	address := url.URL{Scheme: "redis", Host: asked[0].Addr(), RawQuery: "cluster=true"}
	if b.spec.Layout == Sentinel {
		address.RawQuery = "master_name=" + groupName
	}
	for _, s := range asked[1:] {
		address.RawQuery += "&addr=" + s.Addr()
	}
	if as.user == "" {
		return address.String()
	}

	address.User = url.UserPassword(as.user, as.password)
	if b.spec.Layout == Sentinel {
		address.RawQuery += "&sentinel_username=" + as.user + "&sentinel_password=" + as.password
	}
	return address.String()
}

// AdminAddrs is like [Bed.Addrs], but with the credentials of an operator who may run any command.
func (b *Bed) AdminAddrs() []string {
	if len(b.shards) == 0 {
		return b.Addrs()
	}
	return []string{b.url(adminLogin)}
}

// everyNode returns all nodes and servers that have been started.
func (b *Bed) everyNode() []*Node {
	all := slices.Clone(b.nodes)
	for _, s := range b.servers {
		all = append(all, s.node)
	}
	return slices.DeleteFunc(all, func(n *Node) bool { return n == nil })
}
