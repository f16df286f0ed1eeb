package sim

import (
	"bytes"
	"context"
	"math/rand/v2"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// lateness delays some of the requests of an operator command, like a network that keeps
// retransmitting for minutes. The command gets no reply, and may fail. The site decides when the
// requests reach their nodes, which may be after the command has been retried or after later
// procedures.
type lateness struct {
	site  *site
	oneIn int // one in this many requests is delayed

	mu sync.Mutex
	r  *rand.Rand // guarded by mu
}

// lateRequests lists the connections that have a delayed request pending.
type lateRequests struct {
	mu    sync.Mutex
	links []*memory.Link
}

// socket is the part of a connection's interface that go-redis uses.
type socket interface {
	net.Conn
	syscall.Conn
}

// lateConn is a connection with its own link, which hangs once a request is delayed.
type lateConn struct {
	socket
	*lateness
	node *memory.Node
	link *memory.Link
}

func (l *lateness) dial(ctx context.Context, n *memory.Node, process *memory.Link) (net.Conn, error) {
	own := &memory.Link{}
	conn, err := n.Dialer(process, own)(ctx, "tcp", n.Name)
	if err != nil {
		return nil, err
	}
	return &lateConn{conn.(socket), l, n, own}, nil
}

func (c *lateConn) Write(request []byte) (int, error) {
	if c.isLate(request) {
		s := c.site
		s.note("a request of the operator to %s is held up", names([]*memory.Node{c.node}))
		s.ledger.unreachable(c.node)
		c.link.SetFault(memory.Hung)
		s.late.mu.Lock()
		s.late.links = append(s.late.links, c.link)
		s.late.mu.Unlock()
	}
	return c.socket.Write(request)
}

// isLate randomly decides whether to delay a request. Requests for long-lived keys are rare and can
// do the most harm, so they are delayed more often.
func (l *lateness) isLate(request []byte) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if bytes.Contains(request, []byte("\r\n"+ticketKeys)) || bytes.Contains(request, []byte("\r\n"+jobKeys)) {
		return l.r.IntN(4) == 0
	}
	return l.r.IntN(l.oneIn) == 0
}

// withLateRequests calls run, and delays about one in every oneIn requests from its commands.
func (s *site) withLateRequests(oneIn int, run func()) {
	s.lateness = &lateness{site: s, oneIn: oneIn, r: s.fork()}
	run()
	s.lateness = nil
}

// deliverLate delivers most of the delayed requests. The rest stay in flight.
func (s *site) deliverLate() {
	s.late.mu.Lock()
	links := s.late.links
	s.late.links = nil
	s.late.mu.Unlock()
	for _, link := range links {
		if s.r.IntN(4) == 0 {
			s.late.mu.Lock()
			s.late.links = append(s.late.links, link)
			s.late.mu.Unlock()
			continue
		}
		s.note("a late request of the operator arrives")
		s.count(&s.tally.late)
		link.SetFault(memory.Healthy)
	}
	time.Sleep(time.Millisecond) // let the nodes execute them
}
