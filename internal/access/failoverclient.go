package access

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
)

// This file adapts clients created by redis.NewFailoverClient. Their options expose neither the
// Sentinel addresses nor the master name, so the master can only be reached through their Dialer.

// FailoverAddr is the placeholder address that go-redis uses for a failover client.
const FailoverAddr = "FailoverClient"

const silentSentinel = "redlock: the Sentinel chosen by go-redis is not responding; use Dial, which queries all Sentinels and detects a failover sooner"

// FailoverClient returns a copy of a failover client's options with a wrapped Dialer. The wrapper
// reports Sentinel errors as a [NoMasterError] and abandons a Sentinel that has stopped responding.
// logger must not block.
func FailoverClient(o *redis.Options, logger *slog.Logger) *redis.Options {
	f := &failoverClient{own: o.Dialer, logger: logger, choiceTime: 2 * (o.DialTimeout + max(0, o.ReadTimeout))}
	adapted := *o
	adapted.Dialer = f.dial
	return &adapted
}

// failoverClient wraps the Dialer of a go-redis failover client. It is safe for concurrent use.
type failoverClient struct {
	own    func(ctx context.Context, network, addr string) (net.Conn, error)
	logger *slog.Logger
	// choiceTime is how long go-redis may take to choose another Sentinel. It waits for every Sentinel,
	// including the unresponsive one, and other dials time out in the meantime.
	choiceTime time.Duration

	mu       sync.Mutex
	leftAt   time.Time // guarded by mu; when a Sentinel was last abandoned
	warnedAt time.Time // guarded by mu; when silentSentinel was last logged
}

func (f *failoverClient) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	opened, err := f.own(ctx, network, addr)
	if err == nil {
		return opened, nil
	}
	// With ContextTimeoutEnabled, a read can time out just before ctx does. go-redis then abandons the
	// unresponsive Sentinel on its own, but has no time left to query the others.
	deadline, hasDeadline := ctx.Deadline()
	timedOut := hasDeadline && !time.Now().Before(deadline)
	if why := sentinelsError(ctx, err); why != nil {
		if timedOut && why.Advice == "" && f.isDue(&f.warnedAt) {
			f.logger.Warn(silentSentinel)
		}
		return nil, why
	}
	if failed, ok := errors.AsType[*net.OpError](err); ok && failed.Op == "dial" && failed.Addr != nil {
		return nil, &NoMasterError{Master: failed.Addr.String(), Err: err}
	}
	if !timedOut {
		return nil, err
	}
	if f.isDue(&f.warnedAt) {
		f.logger.Warn(silentSentinel)
	}
	// If a Sentinel was abandoned recently, this dial may simply have been waiting for go-redis to
	// choose a healthy one.
	if f.isDue(&f.leftAt) {
		f.leaveSentinel(network, addr)
	}
	return nil, &NoMasterError{Asked: "Sentinel", Err: context.DeadlineExceeded}
}

// isDue reports whether choiceTime has passed since last, and if so sets last to the current time.
func (f *failoverClient) isDue(last *time.Time) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if time.Since(*last) < f.choiceTime {
		return false
	}
	*last = time.Now()
	return true
}

// leaveSentinel makes go-redis discard its current Sentinel, so that the next dial queries all
// Sentinels.
//
// go-redis discards a Sentinel after a request to it fails, unless the request's context reports
// context.Canceled or context.DeadlineExceeded. By default it gives up on an unresponsive Sentinel
// after eight 5 s timeouts, long after any locker's dial deadline. leaveSentinel therefore dials with
// a context that is already done and reports a different error. That dial fails immediately.
func (f *failoverClient) leaveSentinel(network, addr string) {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	if opened, err := f.own(abandoned{ended}, network, addr); err == nil {
		_ = opened.Close()
	}
}

// abandoned is a canceled context whose Err method returns errAbandoned.
type abandoned struct{ context.Context }

var errAbandoned = errors.New("redlock is abandoning an unresponsive Sentinel")

func (abandoned) Err() error { return errAbandoned }

// failoverRefusals is the equivalent of [sentinelRefusals], with advice that refers to
// redis.FailoverOptions.
var failoverRefusals = refusals{
	{"NOAUTH", "Sentinel requires its own password: set SentinelPassword in the FailoverOptions, and SentinelUsername if you use ACLs"},
	{"WRONGPASS", "Sentinel rejected the credentials: check SentinelUsername and SentinelPassword in the FailoverOptions"},
	{"without any password configured", "Sentinel has no password configured: remove SentinelPassword from the FailoverOptions"},
	{"NOPERM", "the user in SentinelUsername needs +sentinel|get-master-addr-by-name"},
	{"unknown command", "the server is not a Sentinel: check SentinelAddrs in the FailoverOptions"},
	{redis.Nil.Error(), "unknown master name: compare MasterName in the FailoverOptions with SENTINEL MASTERS"},
}

// sentinelsError converts a go-redis error meaning that no Sentinel returned the master's address. It
// returns nil for any other error. It matches on the message because go-redis has no types for these
// errors. go-redis also does not report which reply came from which Sentinel.
func sentinelsError(ctx context.Context, err error) (failed *NoMasterError) {
	switch text := err.Error(); {
	case strings.Contains(text, "all sentinels"):
		reasons := []error{err}
		if joined, ok := errors.Unwrap(err).(interface{ Unwrap() []error }); ok {
			reasons = joined.Unwrap()
		}
		for _, reason := range reasons {
			why, advised := errors.AsType[*NoMasterError](failoverRefusals.explain(reason))
			if !advised {
				// If the server closes the connection before the handshake, the client sees a read error, not
				// a write error.
				network, _ := errors.AsType[*net.OpError](reason)
				why = &NoMasterError{Err: reason, Connected: network != nil && network.Op == "write"}
			}
			failed = worse(failed, why)
		}
	case strings.Contains(text, "no sentinels"):
		failed = &NoMasterError{Advice: "no Sentinels are configured: set SentinelAddrs in the FailoverOptions"}
	case errors.Is(err, redis.ErrClosed) && ctx.Err() == nil: // Otherwise leaveSentinel may be the cause.
		failed = &NoMasterError{Advice: "the client from NewFailoverClient is closed: keep it open until the locker is closed"}
	default:
		return nil
	}
	failed.Asked = "Sentinel"
	return failed
}
