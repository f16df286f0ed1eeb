package access

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/maintnotifications"

	"github.com/quorumlock/quorumlock/internal/timing"
)

const (
	// askAtOnce is the number of servers queried initially. Each failure triggers one more query, and
	// all remaining servers are queried if none has answered after hedgeAfter.
	askAtOnce  = 3
	hedgeAfter = 200 * time.Millisecond
	// newerWithin is how long to wait for a newer answer after receiving one with an epoch. Sentinels
	// disagree for several seconds after a failover.
	newerWithin = 20 * time.Millisecond
	// askAgainAfter is how often a query is repeated on its open connection.
	askAgainAfter = 250 * time.Millisecond
	// reconnectAtLeastEvery caps the backoff of a query that keeps failing, and so needs new connections.
	reconnectAtLeastEvery = 4 * time.Second
)

// A lookup queries Sentinels or cluster servers for a node's master, for as long as the dial to that master
// is pending. A client cannot tell a hung master from one that is busy with handshakes, so it must not dial
// again to find out. Repeating a query on its open connection costs no server a handshake.
//
// A partitioned server keeps reporting the old master, so the lookup follows several, in random order. It
// is not safe for concurrent use.
type lookup struct {
	resolver *resolver
	node     string

	ctx     context.Context // the dial's; also canceled by stop
	stop    func()
	stopped chan struct{} // closed by stop
	// opening is the context for each server's first query. Until a master is known, it lasts for limit.
	opening context.Context
	limit   time.Duration
	silence *anyOf

	reports  chan report
	unasked  []string
	pending  int               // how many servers have neither answered nor failed yet
	named    map[string]string // the master in each server's latest answer
	replaced map[string]bool   // the servers after whose failure another has been asked
	chosen   answer
}

// answer is one server's reply to a master lookup.
type answer struct {
	master string
	others []string // other servers that can be queried
	// epoch increases with each new master. It is 0 in a cluster, and always 1 for a Sentinel that hides it.
	epoch int64
}

// report is the result of one query.
type report struct {
	answer
	err     *NoMasterError
	from    string
	isFirst bool // of this server
}

// startLookup starts a lookup, which the caller must stop. Nothing waits for its goroutines, because a
// user's Dialer may ignore its context.
func (r *resolver) startLookup(ctx context.Context, node string) *lookup {
	l := &lookup{resolver: r, node: node, limit: 10 * time.Second, reports: make(chan report)}
	l.named, l.replaced = map[string]string{}, map[string]bool{}
	r.mu.Lock()
	l.unasked = slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.given, r.learned))))
	r.mu.Unlock()
	rand.Shuffle(len(l.unasked), func(i, j int) { l.unasked[i], l.unasked[j] = l.unasked[j], l.unasked[i] })
	l.silence = newAnyOf(ctx, len(l.unasked))

	if end, ok := ctx.Deadline(); ok {
		l.limit = time.Until(end) * 2 / 3 // Leave the rest for connecting to the master.
	}
	var cancel, cancelOpening context.CancelFunc
	l.ctx, cancel = context.WithCancel(OnSilence(ctx, nil))
	l.opening, cancelOpening = context.WithTimeout(ctx, l.limit)
	l.stopped = make(chan struct{})
	l.stop = func() { cancel(); cancelOpening(); close(l.stopped) }
	l.askMore(askAtOnce)
	return l
}

// awaitMaster returns the master that the newest of the first answers names.
func (l *lookup) awaitMaster() (string, error) {
	var failed *NoMasterError
	for hedge := time.After(min(hedgeAfter, l.limit/2)); l.chosen.master == ""; {
		if l.pending == 0 {
			return "", failed
		}
		select {
		case <-hedge:
			l.askMore(len(l.unasked))
		case got := <-l.reports:
			l.record(got)
			if got.err != nil {
				failed = worse(failed, got.err)
			}
		}
	}
	l.opening = l.ctx // Otherwise every server that is asked after the limit fails at once, and is replaced in turn.
	l.resolver.mu.Lock()
	l.resolver.learned = l.chosen.others
	l.resolver.mu.Unlock()
	for late := time.After(newerWithin); l.chosen.epoch > 0 && l.pending > 0; {
		select {
		case <-late:
			return l.chosen.master, nil
		case got := <-l.reports:
			l.record(got)
		}
	}
	return l.chosen.master, nil
}

// awaitSuccessor waits until the answers point to another master or ctx is done, and returns the master.
func (l *lookup) awaitSuccessor(ctx context.Context) string {
	for master := l.chosen.master; l.chosen.master == master; {
		select {
		case <-ctx.Done():
			return master
		case got := <-l.reports:
			l.record(got)
		}
	}
	return l.chosen.master
}

func (l *lookup) record(got report) {
	if got.isFirst {
		l.pending--
	}
	if got.err != nil {
		if !l.replaced[got.from] {
			l.replaced[got.from] = true
			l.askMore(1)
		}
		return
	}
	// Without epochs, servers that merely disagree prove nothing. But one that abandons the chosen master has
	// seen a failover. If its epoch has fallen, it was reconfigured, and the others must agree.
	abandons := l.named[got.from] == l.chosen.master && got.master != l.chosen.master
	l.named[got.from] = got.master
	allAgree := !slices.Contains(slices.Collect(maps.Values(l.named)), l.chosen.master)
	hasSeenFailover := abandons && (got.epoch == l.chosen.epoch || allAgree)
	if l.chosen.master == "" || got.epoch > l.chosen.epoch || hasSeenFailover {
		l.chosen = got.answer
	}
}

// worse chooses which of two lookup errors to report. An error with advice is reported only if no
// server failed with a possibly transient error.
func worse(a, b *NoMasterError) *NoMasterError {
	if a == nil || a.Advice != "" {
		return b
	}
	return a
}

func (l *lookup) askMore(count int) {
	for ; count > 0 && len(l.unasked) > 0; count, l.unasked = count-1, l.unasked[1:] {
		l.pending++
		go l.follow(l.opening, l.unasked[0])
	}
}

// follow reports the answers of the server at addr until the lookup stops.
func (l *lookup) follow(opening context.Context, addr string) {
	ctx, onResult := l.silence.Add(opening)
	isFirst := true
	send := func(a answer, err *NoMasterError) {
		select {
		case l.reports <- report{a, err, addr, isFirst}:
		case <-l.stopped:
		}
		isFirst = false
	}
	for pause := 2 * askAgainAfter; ; pause = min(2*pause, reconnectAtLeastEvery) {
		client, a, err := l.resolver.connectAndAsk(ctx, addr, l.node)
		onResult(err == nil)
		if err == nil {
			send(a, nil)
			err = &NoMasterError{Asked: addr, Connected: true, Err: l.askAgain(client, func(a answer) { send(a, nil) })}
		}
		send(answer{}, err)
		if !timing.Sleep(l.ctx, pause) {
			return
		}
		ctx = l.ctx
	}
}

// askAgain repeats the query until it fails or the lookup stops, and then closes client.
func (l *lookup) askAgain(client *redis.Client, answered func(answer)) error {
	defer client.Close()
	defer context.AfterFunc(l.ctx, func() { _ = client.Close() })()
	for timing.Sleep(l.ctx, askAgainAfter) {
		a, err := l.resolver.ask(l.ctx, client, l.node)
		if err != nil {
			return err
		}
		answered(a)
	}
	return l.ctx.Err()
}

// connectAndAsk queries the server at addr. Unless that fails, the caller must close the returned client.
func (r *resolver) connectAndAsk(ctx context.Context, addr, node string) (*redis.Client, answer, *NoMasterError) {
	opened, err := r.openServer(ctx, addr)
	if err != nil {
		return nil, answer{}, &NoMasterError{Asked: addr, Err: err}
	}
	defer context.AfterFunc(ctx, func() { _ = opened.Close() })()
	options := &redis.Options{
		Addr:   addr,
		Dialer: func(context.Context, string, string) (net.Conn, error) { return opened, nil },

		Protocol: 2, DisableIdentity: true, MaxRetries: -1, DialerRetries: 1, ContextTimeoutEnabled: true,
		// There is only one connection. If a separate pipeline pool failed to authenticate, go-redis
		// would close the connection, try the other pool, and report only that the connection is closed.
		PoolSize: 1, PipelinePoolSize: -1,
		MaintNotificationsConfig: &maintnotifications.Config{Mode: maintnotifications.ModeDisabled},
	}
	CopyCredentials(options, &r.login)
	client := redis.NewClient(options)
	a, err := r.ask(ctx, client, node)
	if err == nil {
		return client, a, nil
	}
	_, _ = client.Close(), opened.Close()
	failed, _ := errors.AsType[*NoMasterError](err)
	if failed == nil {
		failed = &NoMasterError{Err: cmp.Or(ctx.Err(), err), Connected: true}
	}
	failed.Asked = addr
	return nil, answer{}, failed
}
