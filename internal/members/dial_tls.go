package members

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// This file reports connections that are less secure than the client has asked for. It neither refuses nor upgrades
// them, because programs rely on such connections.
//
// It judges open connections rather than options, because a custom Dialer may add TLS, or ignore TLSConfig.

// Warnings about TLS. Each is logged once, for the first node to which it applies.
const (
	Unencrypted = "redlock: connected without TLS, so any password is sent in clear text"
	Unverified  = "redlock: connected with weaker TLS verification than was configured"
)

const (
	unencryptedFix = "give every node its own rediss:// address, or set up TLS in each go-redis client"
	unverifiedFix  = "give every node its own rediss:// address and CA, or set TLSConfig in each go-redis client"
)

// wantsTLS reports whether the client has asked for TLS, in general or for any one node.
func (g *Group) wantsTLS() bool {
	return g.cfg.TLS != nil || slices.ContainsFunc(g.view.given, func(o *redis.Options) bool { return o.TLSConfig != nil })
}

// checkTLS logs a warning if c, which was opened with the options o, is less secure than the client has asked for.
// It reports whether c lacks TLS. A Unix socket needs none, and a Dialer's own type of connection may hide it.
func (g *Group) checkTLS(o *redis.Options, c net.Conn) (isUnencrypted bool) {
	switch c.(type) {
	case *net.TCPConn:
		if g.wantsTLS() {
			g.warnOfTLS(Unencrypted, o, unencryptedFix)
			return true
		}
	case *tls.Conn:
		if verifiesLess(o.TLSConfig, g.cfg.TLS) || g.inheritsSkipVerify(o) {
			g.warnOfTLS(Unverified, o, unverifiedFix)
		}
	}
	return false
}

func (g *Group) warnOfTLS(message string, o *redis.Options, fix string) {
	g.mu.Lock()
	isFirst := g.weakTLS[message] == ""
	if isFirst {
		g.weakTLS[message] = connection.Addr(o)
	}
	g.mu.Unlock()

	if isFirst && g.cfg.TLSLogger != nil {
		g.cfg.TLSLogger.Warn(message, "node", connection.Addr(o), "fix", fix)
	}
}

// WeakTLS returns the first address to which [Unencrypted] or [Unverified] has applied, or "".
func (g *Group) WeakTLS(message string) string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.weakTLS[message]
}

// verifiesLess reports whether used omits a check of the server that wanted makes. Either may be nil.
func verifiesLess(used, wanted *tls.Config) bool {
	if used == nil || wanted == nil || hasOwnVerifier(used) || skipsVerify(wanted) {
		return false
	}
	trustsPublicCAs := used.RootCAs == nil && wanted.RootCAs != nil
	return used.InsecureSkipVerify || trustsPublicCAs || hasOwnVerifier(wanted)
}

// inheritsSkipVerify reports whether o verifies nothing only because another node's address says so, while
// some address does ask for verification.
func (g *Group) inheritsSkipVerify(o *redis.Options) bool {
	own := g.view.givenAt(connection.Addr(o))
	isChosen := own != nil && skipsVerify(own.TLSConfig)
	verifies := func(given *redis.Options) bool { return given.TLSConfig != nil && !skipsVerify(given.TLSConfig) }
	return skipsVerify(o.TLSConfig) && !isChosen && slices.ContainsFunc(g.view.given, verifies)
}

func skipsVerify(c *tls.Config) bool { return c != nil && c.InsecureSkipVerify && !hasOwnVerifier(c) }

func hasOwnVerifier(c *tls.Config) bool {
	return c.VerifyPeerCertificate != nil || c.VerifyConnection != nil
}

// IsUnencrypted reports whether a node's latest connection lacks the TLS that the client has asked for.
func (m *Members) IsUnencrypted(index int) bool { return m.adapters[index].isUnencrypted.Load() }

// ExplainTLS adds to a node's error that its connection lacks TLS, if that may be the cause. A TLS port
// answers clear text by hanging up, with silence, or with an alert that is not a valid reply.
func (m *Members) ExplainTLS(index int, err error) error {
	code := nodeerr.CodeOf(err)
	_, isNetworkError := errors.AsType[net.Error](err)
	isGarbled := code == nodeerr.NoConnection && !isNetworkError
	mayBeTLSPort := code == nodeerr.HungUp || code == nodeerr.NoAnswer || isGarbled
	if !mayBeTLSPort || !m.IsUnencrypted(index) {
		return err
	}
	return fmt.Errorf("%w (connected without TLS: %s)", err, unencryptedFix)
}
