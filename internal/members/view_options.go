package members

import (
	"crypto/tls"
	"net"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/node/connection"
)

// This file chooses the go-redis options for an address from a configuration, which stores no credentials.

// optionsFor returns the options for connecting to addrs[0]. Any other addresses belong to the same member.
//
// The credentials, TLS settings and Dialer are those that the client was given for that server. What it was not
// given comes from the first given node, and so does the database. TLS settings are inherited as a whole.
func (v *view) optionsFor(addrs ...string) *redis.Options {
	first, own := v.given[0], v.givenAt(addrs...)
	if own == nil {
		return withAddr(first, addrs[0])
	}

	transport, login := first, first
	if hasOwnTransport(own, first) {
		transport = own
	}
	if access.HasCredentials(own) {
		login = own
	}

	o := withAddr(transport, addrs[0])
	access.CopyCredentials(o, login)
	o.DB = first.DB
	return o
}

// givenAt returns the options of the first of addrs that the client was given, or nil.
func (v *view) givenAt(addrs ...string) *redis.Options {
	for _, addr := range addrs {
		for _, o := range v.given {
			if connection.Addr(o) == addr {
				return o
			}
		}
	}
	return nil
}

// hasOwnTransport reports whether o's TLS settings and Dialer apply, rather than those of first.
func hasOwnTransport(o, first *redis.Options) bool {
	first = withAddr(first, o.Addr)
	own, inherited := o.TLSConfig, first.TLSConfig
	maySecure := func(o *redis.Options) bool { return o.TLSConfig != nil || access.OwnDialer(o) }
	borrowsPassword := access.HasCredentials(first) && !access.HasCredentials(o)
	repeatsPassword := o.Password != "" && o.Password == first.Password
	hasOwnPassword := access.HasCredentials(o) && !repeatsPassword

	switch {
	case borrowsPassword && maySecure(first): // The password keeps the protection of the address that it comes from.
		return false
	case hasOwnPassword || inherited == nil:
		return maySecure(o)
	case own == nil:
		return false
	}

	// Some lists give the TLS settings only once, so an address that omits any kind inherits them, even weaker ones.
	omits := func(isSet func(*tls.Config) bool) bool { return isSet(inherited) && !isSet(own) }
	return !omits(setsTrust) && !omits(setsCertificate) && !omits(setsServerName)
}

func setsTrust(c *tls.Config) bool {
	return c.RootCAs != nil || c.InsecureSkipVerify || hasOwnVerifier(c)
}

func setsCertificate(c *tls.Config) bool {
	return c.Certificates != nil || c.GetClientCertificate != nil
}

func setsServerName(c *tls.Config) bool { return c.ServerName != "" }

// withAddr returns a copy of o that connects to addr.
func withAddr(o *redis.Options, addr string) *redis.Options {
	other := *o
	if o.Addr == access.FailoverAddr { // A failover client's Dialer ignores the address.
		other.Dialer = nil
	}

	host, _, err := net.SplitHostPort(o.Addr)
	verifiesHost := o.TLSConfig != nil && o.TLSConfig.ServerName == host
	if err == nil && verifiesHost {
		other.TLSConfig = o.TLSConfig.Clone()
		other.TLSConfig.ServerName = "" // The dialer takes the name from the new address.
	}

	other.Addr = addr
	other.Network = "tcp"
	if strings.HasPrefix(addr, "/") {
		other.Network = "unix"
	}
	return &other
}
