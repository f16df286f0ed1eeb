package node

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/clock"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// link is the sender's end of a node's connection: a go-redis client whose one connection comes from
// the [connection.Connector]. It waits for overdue replies, and reports to the connector how each batch went.
//
// A node that does not reply within [Node.Patience] is down for new locks. The link nevertheless
// continues to wait, because a holder can still use a late reply (R9).
//
// Only the sender's goroutine may use a link. go-redis dials on a goroutine of its own, so the
// fields that a dial uses are atomic.
type link struct {
	node *Node
	// onConnect runs on each new connection, before any other command.
	onConnect func(context.Context, *redis.Conn) error
	// onSlow is called from inside a blocked read as soon as [Node.Patience] has elapsed.
	onSlow func(patience time.Duration)
	guest  connection.Guest

	client      *redis.Client
	pipe        redis.Pipeliner    // of client; empty between batches
	credentials *credentialWatcher // nil unless the client has streaming credentials
	usedAt      clock.Instant      // when the last batch began
	wait        replyWait
	patience    time.Duration // for the current round trip; see [Node.Patience]
	upSince     time.Duration // the earliest monotonic time at which the server may have started; 0 if unknown

	winner      atomic.Pointer[connection.Dialed] // a candidate that answered first, until the next dial takes it
	dials       atomic.Int64                      // how many connections the link has asked for
	dialedAt    atomic.Int64                      // monotonic time at which the dial of the open connection began
	answeredAt  atomic.Int64                      // when it first answered a batch, if only with an error; 0 until then
	routineDial atomic.Bool                       // the next connection is not counted in [Node.moves]
	backToBack  atomic.Bool                       // the current batch closely follows the previous one
}

// replyWait is the state of one try of a batch.
type replyWait struct {
	overdueAt time.Time // when a reply becomes overdue, if that is before the timeout
	answered  bool      // the server has replied
	overdue   bool      // a reply was overdue
	late      bool      // a reply has exceeded the timeout
	abandoned bool      // a candidate answered first, so the batch gave up its connection

	// candidateReplicas is how many replicas must confirm a write on a candidate before it may replace the
	// connection, because a former master answers PING too. It is 0 unless the batch's WAIT was prolonged
	// for holders.
	candidateReplicas int
}

// reconnect closes the go-redis client, if there is one yet, and creates another. The next command opens
// its connection.
func (l *link) reconnect() {
	if l.client != nil {
		l.close()
	}

	var options *redis.Options
	options, l.credentials = watchCredentials(l.node.options)
	l.client = connection.NewHookedClient(l.node.ctx, options, l.node.cfg.Timeout, connection.Hooks{
		Dial:         l.dial,
		Connected:    l.onConnect,
		IsBackToBack: l.backToBack.Load,
		Guest:        l.guest,
		OverdueAt:    &l.wait.overdueAt,
		Overdue:      l.readOverdue,
		WriteLarge:   l.writeLarge,
		Asking:       l.asking,
		Heard:        l.heard,
		AvoidsHello:  l.node.cfg.Plain,
	})
	l.pipe = l.client.Pipeline()
}

// asking is called when a round trip begins. Its patience is fixed now, or a reply that trickles in would earn
// itself more and more time.
func (l *link) asking() {
	now := clock.Now().Mono()
	l.node.askedAt.Store(int64(now))
	l.patience = l.node.patienceAt(now)

	// No new lock waits for a node that is reconnecting. But Unlock soon gives up on it, unless it is found to be slow.
	if down := l.node.Down(); down != nil && !nodeerr.IsSlow(down) {
		l.patience = l.node.cfg.Timeout
	}
}

func (l *link) heard() {
	l.node.connector.Heard()
	l.node.recordTrip()
}

func (l *link) close() {
	_ = l.client.Close()

	winner := l.winner.Swap(nil)
	if winner != nil {
		_ = winner.Close()
	}
}

// dial is the client's dialer. It uses the connection that has won a race in transferSlowly, if any, and
// otherwise opens one. It ignores the context, because the connector sets its own time limits.
func (l *link) dial(context.Context, string, string) (net.Conn, error) {
	l.node.openedAt.Store(notOpen)
	l.node.connector.RequireAnswer()
	l.dials.Add(1)
	isRoutine := l.routineDial.Swap(false)
	if !isRoutine {
		l.node.moves.Add(1)
	}

	next := l.winner.Swap(nil)
	if next == nil {
		opened, err := l.node.connector.Connect()
		if err != nil {
			return nil, err
		}
		next = &opened
	}
	l.dialedAt.Store(int64(next.Began))
	l.answeredAt.Store(0)
	return next.Conn, nil
}

// age returns how long ago the dial of the open connection began.
func (l *link) age() time.Duration { return clock.Now().Mono() - time.Duration(l.dialedAt.Load()) }

// queued returns how long the open connection may have queued behind handshakes: from the later of its dial and
// the server's start until its first answer, even if that was an error. Before the server's start, only a proxy
// can have held it. After an error such as LOADING, it was waiting for something else.
func (l *link) queued() time.Duration {
	return time.Duration(l.answeredAt.Load()) - max(time.Duration(l.dialedAt.Load()), l.upSince)
}

const (
	// idleTime is how long a connection must be idle before we suspect that a gateway has dropped it.
	idleTime = time.Second
	// backToBackTime is how soon after the start of one batch the next batch may skip checking
	// whether the server has closed the socket.
	backToBackTime = 5 * time.Millisecond
)

// beginBatch prepares to wait for the replies to a batch that begins now. If the connection has
// been idle or the timeout is long, a reply becomes overdue after half the timeout, provided that the
// other half is enough to replace the connection. The link then opens a second connection, in case only
// this one is broken; see transferSlowly.
func (l *link) beginBatch(now clock.Instant) {
	n := l.node
	sinceLast := now.Sub(l.usedAt)
	l.backToBack.Store(sinceLast < backToBackTime)
	l.usedAt = now
	l.wait = replyWait{}

	wasIdle := sinceLast >= idleTime
	hasLongTimeout := n.cfg.Timeout/2 >= connection.LongestUnit

	// A new connection must open and answer a PING, with half a round trip to spare.
	rtt := n.MinRTT()
	timeToReplace := connection.OpeningTrips*rtt + rtt + rtt/2
	canReplaceInTime := n.clock.hasTrip.Load() && timeToReplace < n.cfg.Timeout/2
	if (wasIdle || hasLongTimeout) && canReplaceInTime && n.Down() == nil && n.patienceAt(now.Mono()) == n.cfg.Timeout {
		l.wait.overdueAt = time.Now().Add(n.cfg.Timeout / 2)
	}
}

// endTry tells the connector how the node has responded to a batch, which determines how soon another
// connection may be opened. outage is the batch's result.
func (l *link) endTry(outage *nodeerr.Error) {
	c := l.node.connector
	hasAnswered := l.wait.answered || (outage != nil && nodeerr.IsServerError(outage))
	if hasAnswered && l.answeredAt.Load() == 0 {
		l.answeredAt.Store(int64(clock.Now().Mono()))
	}
	if l.wait.answered {
		l.node.excusedUntil.Store(nil)
	}
	if l.wait.late {
		c.RecordLate(l.usedAt.Mono())
	}
	// A timely error also shows that any queue has ended. After a late one, the delay may have had the same cause.
	if l.wait.answered && (outage == nil || !l.wait.late) {
		c.RecordServed(time.Duration(l.dialedAt.Load()), l.queued())
	}

	// Some failures match no case. The connector itself records those of its dials.
	switch {
	case outage != nil && outage.Code == nodeerr.Unconfirmed: // The server has answered, but its replicas have not.
		c.Record(connection.Unconfirmed, 0)
	case hasAnswered && !l.wait.overdue:
		c.Record(connection.Answered, 0)
	case outage != nil && (outage.Code == nodeerr.HungUp || clock.Now().Sub(l.usedAt) >= l.node.cfg.MaxReplyWait):
		// The connection is closed, or nobody is waiting on it any more. It needs a replacement soon, because
		// a request that waits on a new connection detects the end of a stall immediately.
		c.Record(connection.Broken, 0)
	case hasAnswered && outage == nil: // The reply was overdue, but has arrived.
		c.Record(connection.Waited, clock.Now().Sub(l.usedAt))
	}
}

// readOverdue reads an overdue reply. deadline is when the timeout elapses. go-redis calls it
// through [connection.Hooks.Overdue], on the sender's goroutine.
func (l *link) readOverdue(c net.Conn, p []byte, deadline time.Time) (int, error) {
	l.wait.overdue = true
	l.node.connector.RequireAnswer()
	return l.transferSlowly(func() (int, error) { return c.Read(p) }, c.SetReadDeadline, deadline, connection.Incumbent{Conn: c})
}

// writeLarge writes the part of a pipeline that does not fit in the socket buffer. Such a write
// blocks on a slow node, just as a read does. The timeout must not interrupt it, because a TLS
// connection is unusable after a write times out. go-redis calls it through [connection.Hooks.WriteLarge],
// on the sender's goroutine.
func (l *link) writeLarge(c net.Conn, write func() (int, error), deadline time.Time) (int, error) {
	// Unlike a read in readOverdue, this write is not overdue yet, so no candidate starts before the timeout.
	return l.transferSlowly(write, c.SetWriteDeadline, deadline, connection.Incumbent{Conn: c, HeadStart: time.Until(deadline)})
}

// transferSlowly runs a read or write that may outlast the timeout, which elapses at deadline. Meanwhile
// the connector opens new connections, called candidates, in case only this one is broken. The transfer
// fails with a timeout error once no holder can use the reply, or if a candidate answers first.
func (l *link) transferSlowly(
	transfer func() (int, error), setDeadline func(time.Time) error, deadline time.Time, r connection.Incumbent,
) (count int, err error) {
	cfg := &l.node.cfg
	_ = setDeadline(deadline.Add(max(0, cfg.MaxReplyWait-cfg.Timeout)))
	done := make(chan struct{})
	go func() {
		defer close(done)
		count, err = transfer()
	}()

	// A node that is known to be slow gets more time, and no candidate adds to its load meanwhile. But a reply that
	// trickles in points to the connection, unless the node is overloaded.
	isTrickling := l.node.load.heardAt.Load() > l.node.askedAt.Load() && !l.node.IsOverloaded()
	slowAt := deadline.Add(l.patience - cfg.Timeout)
	if l.patience > cfg.Timeout && !isTrickling {
		r.HeadStart = time.Until(slowAt)
	}
	r.Replicas = l.wait.candidateReplicas
	// If a candidate wins, the transfer gets a little more time, because a node that was merely busy
	// answers on both connections at about the same time.
	endRace := l.node.connector.Race(r, func() { _ = setDeadline(time.Now().Add(connection.LateRead)) })

	timeout := time.NewTimer(time.Until(slowAt))
	defer timeout.Stop()
	select {
	case <-done:
	case <-timeout.C:
		l.onSlow(l.patience)
		<-done
	}
	l.wait.late = l.wait.late || !time.Now().Before(deadline)

	// Do not wait for a candidate that is still in progress.
	winner := endRace(0)
	if winner.Conn != nil && err == nil { // The old connection has answered after all.
		_ = winner.Close()
	} else if winner.Conn != nil {
		l.wait.abandoned = true
		l.winner.Store(&winner)
	}
	if nodeerr.IsTimeout(err) { // Buffered grants could otherwise arrive after their undos (R4).
		connection.DiscardUnsent(r.Conn)
	}
	return count, err
}

// RecordAnswer records that the node has replied in time on another connection, so that the sender need not
// wait before it reconnects.
func (n *Node) RecordAnswer() {
	n.excusedUntil.Store(nil)
	n.connector.Record(connection.Answered, 0)

	// A timely reply suggests that a slow node has recovered, but only a probe can mark it as up.
	if nodeerr.IsSlow(n.Down()) {
		select {
		case n.probeNow <- struct{}{}:
		default:
		}
	}
}
