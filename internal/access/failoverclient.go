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

// This file adapts a client of redis.NewFailoverClient. Its options show neither the Sentinels nor
// the name of the master, so its Dialer is the only way to them.

// FailoverAddr is what go-redis has as the address of a client of Sentinel.
const FailoverAddr = "FailoverClient"

const silentSentinel = "redlock: the Sentinel chosen by go-redis is not responding; use Dial, which queries all Sentinels and detects a failover sooner"

// FailoverClient returns the options o of such a client with a Dialer that tells the errors of
// Sentinel as a [NoMasterError], and leaves a Sentinel that has fallen silent. logger must not block.
func FailoverClient(o *redis.Options, logger *slog.Logger) *redis.Options {
	f := &failoverClient{own: o.Dialer, logger: logger, choiceTime: 2 * (o.DialTimeout + max(0, o.ReadTimeout))}
	adapted := *o
	adapted.Dialer = f.dial
	return &adapted
}

// failoverClient wraps the Dialer of a client of Sentinel. It is safe for concurrent use.
type failoverClient struct {
	own    func(ctx context.Context, network, addr string) (net.Conn, error)
	logger *slog.Logger
	// choiceTime is how long go-redis may take to choose another Sentinel. It waits for all of them,
	// the silent one included, and other dials run out of time meanwhile.
	choiceTime time.Duration

	mu       sync.Mutex
	leftAt   time.Time // guarded by mu; when a Sentinel was last left
	warnedAt time.Time // guarded by mu; when silentSentinel was last logged
}

func (f *failoverClient) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	opened, err := f.own(ctx, network, addr)
	if err == nil {
		return opened, nil
	}
	// With ContextTimeoutEnabled, a read can time out just before ctx does. go-redis then leaves the
	// silent Sentinel by itself, and has no time left to ask the others.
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
	// Soon after a Sentinel was left, the dial may only have waited for go-redis to choose a good one.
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

// leaveSentinel makes go-redis forget the Sentinel that it has chosen, so that the next dial asks all.
//
// go-redis forgets a Sentinel after a request to it has failed, unless the error of the request's
// context is context.Canceled or context.DeadlineExceeded. By default it gives up a silent Sentinel
// after eight timeouts of 5 s, long after the deadline of any dial of a locker. So leaveSentinel
// dials with a context that has ended for another reason, which fails at once.
func (f *failoverClient) leaveSentinel(network, addr string) {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	if opened, err := f.own(abandoned{ended}, network, addr); err == nil {
		_ = opened.Close()
	}
}

// abandoned is a context that has ended with errAbandoned.
type abandoned struct{ context.Context }

var errAbandoned = errors.New("redlock is abandoning an unresponsive Sentinel")

func (abandoned) Err() error { return errAbandoned }

// failoverRefusals are [sentinelRefusals] in the terms of redis.FailoverOptions.
var failoverRefusals = refusals{
	{"NOAUTH", "Sentinel requires its own password: set SentinelPassword in the FailoverOptions"},
	{"WRONGPASS", "Sentinel rejected the credentials: check SentinelUsername and SentinelPassword in the FailoverOptions"},
	{"without any password configured", "Sentinel has no password configured: remove SentinelPassword from the FailoverOptions"},
	{"NOPERM", "the user in SentinelUsername needs +sentinel|get-master-addr-by-name"},
	{"unknown command", "the server is not a Sentinel: check SentinelAddrs in the FailoverOptions"},
	{redis.Nil.Error(), "unknown master name: compare MasterName in the FailoverOptions with SENTINEL MASTERS"},
}

// sentinelsError explains an error by which go-redis says that no Sentinel has named the master. It
// returns nil for other errors. go-redis has no types for these errors, and does not say which
// Sentinel has given which reply.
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
				// A server that closes before the handshake does so while the client waits to read.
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
