package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

var (
	errClosed = &Error{text: "closed"}
	errFull   = &Error{text: "too many releases are not confirmed by this node"}
	errLate   = &Error{text: "the request has waited for too long in this process"}
)

// Error is why a node gave no usable reply. It wraps the error of a context only if that is the
// caller's own: a slow node must not look to errors.Is as if the caller's context had ended.
type Error struct {
	text  string
	cause error
	// Permanent: another try fails as well until the server, the credentials or the key change.
	Permanent   bool
	unavailable bool // the node serves no request at the moment
	// Check names the entry of redlock doctor that explains the error, such as "role"; empty when the
	// text says it all.
	Check string
}

func (e *Error) Error() string { return e.text }

// Unwrap returns the cause, if it is useful to errors.Is and errors.As.
func (e *Error) Unwrap() error { return e.cause }

// wrongServer reports whether the error is about which server is behind a node's address: one that
// counts as another node, or several.
func (e *Error) wrongServer() bool { return e.Check == "server" }

// ACL are the rules that a Redis user needs, beside a pattern for the keys that it locks.
const ACL = "~quorumlock:* &quorumlock:* +@scripting +@pubsub +@string +@hash +@sortedset +@keyspace +@connection +time -@dangerous +info"

// First words of the errors of Redis (src/server.c, createSharedObjects).
var (
	// Another try fails as well.
	permanent = []string{"NOPERM", "WRONGTYPE", "MOVED", "ASK", "CROSSSLOT", "ERR unknown command"}
	// No client is served at the moment.
	unavailableCodes = []string{"LOADING", "BUSY", "MASTERDOWN", "CLUSTERDOWN"}
	// This client is not served until a setting changes.
	refusedClient = []string{"NOAUTH", "WRONGPASS", "ERR DB index", "ERR invalid password", "ERR AUTH"}
)

// scriptPosition is what Redis puts before the error of a script's command (version 6.2), or behind
// it. Valkey 9.1 leaves out the script's hash.
var scriptPosition = regexp.MustCompile(`^ERR Error running script \(call to \w+\): (@user_script: ?\d+: )*-?| script: (\w{40}, )?on @user_script:\d+\.$`)

// Explain turns an error of go-redis into an [*Error]; timeout is the bound that the exchange had.
func Explain(err error, timeout time.Duration) *Error {
	var own *Error
	var timer net.Error
	var network *net.OpError
	var dns *net.DNSError
	var server redis.Error
	switch {
	case errors.As(err, &own):
		return own
	case errors.As(err, &server):
		return serverError(server)
	case errors.As(err, &dns) && dns.IsNotFound:
		return &Error{text: fmt.Sprintf("no host %q: check the address", dns.Name), cause: err, unavailable: true}
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, redis.ErrPoolTimeout), errors.As(err, &timer) && timer.Timeout():
		return &Error{text: fmt.Sprintf("no answer within %v", timeout), cause: os.ErrDeadlineExceeded, unavailable: true}
	case errors.Is(err, context.Canceled), errors.Is(err, redis.ErrClosed):
		return &Error{text: "client closed", cause: net.ErrClosed, unavailable: true}
	case hungUp(err):
		return &Error{text: "connection closed by the node", cause: err, unavailable: true}
	case errors.As(err, &network):
		// The caller puts the address in front.
		return &Error{text: network.Err.Error(), cause: err, unavailable: true}
	default:
		return &Error{text: err.Error(), cause: err, unavailable: true}
	}
}

// replied is the text of a server's error, as a [redis.Error].
type replied string

func (r replied) Error() string { return string(r) }

// RedisError implements [redis.Error].
func (replied) RedisError() {}

func isServerError(err error) bool {
	_, ok := errors.AsType[redis.Error](err)
	return ok
}

// serverError explains what a server replied, and says what to do about a missing permission.
func serverError(err redis.Error) *Error {
	text := scriptPosition.ReplaceAllString(err.Error(), "")
	// A server that does not know AUTH repeats the password in its arguments.
	text, _, _ = strings.Cut(text, ", with args beginning with")
	text, _, _ = strings.Cut(text, ". In this mode ")            // long advice about protected mode
	text, _, _ = strings.Cut(text, ". Commands that may modify") // and failed snapshots
	forbidden := strings.HasPrefix(text, "NOPERM") || strings.Contains(text, "executing the script can't") || strings.Contains(text, "ACL failure in script")
	refused := hasPrefix(text, refusedClient)
	e := &Error{text: text, cause: err, Permanent: forbidden || refused || hasPrefix(text, permanent), unavailable: refused || hasPrefix(text, unavailableCodes)}
	switch {
	case strings.HasPrefix(text, "WRONGPASS"):
		e.text += " (check the user and the password, also for quotes and spaces around them)"
	case strings.HasPrefix(text, "NOAUTH"):
		e.text += " (give a password: redis://user:password@host:port)"
	case strings.HasPrefix(text, "CROSSSLOT"):
		e.text += " (the server is in cluster mode: a node must be an independent master)"
	case forbidden:
		e.text += " (the Redis user needs " + ACL + " and a pattern for your keys)"
		e.Check = "acl"
	}
	return e
}

// about returns the error of a request for keys. If the Redis user may not use one of them, it names
// the patterns that the user needs.
func (e *Error) about(keys []any) *Error {
	said, _, _ := strings.Cut(e.text, " (the Redis user needs")
	var patterns []string
	for _, key := range keys {
		if key := key.(string); !strings.HasPrefix(key, Prefix) {
			patterns = append(patterns, strconv.Quote("~"+globEscaper.Replace(key)))
		}
	}
	if e.Check != "acl" || !strings.Contains(said, " key") || patterns == nil {
		return e
	}
	named := *e
	named.text = fmt.Sprintf("%s (the Redis user needs a pattern such as %s, beside ~%s*)", said, strings.Join(patterns, " and "), Prefix)
	return &named
}

// globEscaper makes a pattern of a key. A rule of an ACL cannot have a blank.
var globEscaper = strings.NewReplacer(`\`, `\\`, "*", `\*`, "?", `\?`, "[", `\[`, " ", "?")

func hasPrefix(text string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(text, p) })
}
