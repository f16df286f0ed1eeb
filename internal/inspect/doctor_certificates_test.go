package inspect

import (
	"crypto/x509"
	"errors"
	"testing"
	"time"
)

// A peer gets a warning if any certificate in its chain is about to expire. One that is invalid for another
// reason counts only at an address that clients use.
func TestPeerCertificates(t *testing.T) {
	const day = 24 * time.Hour
	chain := func(lifetimes ...time.Duration) (all []*x509.Certificate) {
		for _, left := range lifetimes {
			all = append(all, &x509.Certificate{NotAfter: time.Now().Add(left)})
		}
		return all
	}
	rejected := errors.New("unknown authority")

	for name, c := range map[string]struct {
		isDialed bool
		chain    []*x509.Certificate
		rejected error
		want     []string
	}{
		"valid":                         {true, chain(30*day, 900*day), nil, nil},
		"unreachable":                   {true, nil, nil, nil},
		"about to expire":               {true, chain(3*day, 900*day), nil, []string{"^certificate: .*replica at b:1 expires on"}},
		"its CA is about to expire":     {true, chain(30*day, 3*day), nil, []string{"expires on"}},
		"expired":                       {true, chain(-day), rejected, []string{"expired on"}},
		"rejected":                      {true, chain(30 * day), rejected, []string{"not valid .*unknown authority"}},
		"behind an endpoint":            {false, chain(30 * day), rejected, nil},
		"the same, and about to expire": {false, chain(3 * day), rejected, []string{"expires on"}},
	} {
		p := peer{role: "replica", addr: "b:1", isDialed: c.isDialed}
		wantFindings(t, name, p.check(c.chain, c.rejected), c.want...)
	}
}
