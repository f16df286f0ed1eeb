package inspect

import (
	"crypto/x509"
	"errors"
	"maps"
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
	aged := func(age, left time.Duration) []*x509.Certificate {
		return []*x509.Certificate{{NotBefore: time.Now().Add(-age), NotAfter: time.Now().Add(left)}}
	}
	rejected := errors.New("unknown authority")

	for name, c := range map[string]struct {
		isDialed bool
		chain    []*x509.Certificate
		rejected error
		want     []string
	}{
		"valid":                          {true, chain(30*day, 900*day), nil, nil},
		"unreachable":                    {true, nil, nil, nil},
		"about to expire":                {true, chain(3*day, 900*day), nil, []string{"^certificate: .*replica at b:1 expires on"}},
		"its CA is about to expire":      {true, chain(30*day, 3*day), nil, []string{"depends on the CA .* expires on.*replace the CA"}},
		"both are about to expire":       {true, chain(day, 3*day), nil, []string{"b:1 expires on", "the CA"}},
		"lasts a day, due for renewal":   {true, aged(16*time.Hour, 8*time.Hour), nil, nil},
		"lasts a day, overdue":           {true, aged(19*time.Hour, 5*time.Hour), nil, []string{"expires on"}},
		"lasts 45 days, due for renewal": {true, aged(30*day, 15*day), nil, nil},
		"lasts 45 days, overdue":         {true, aged(35*day, 10*day), nil, []string{"expires on"}},
		"expired":                        {true, chain(-day), rejected, []string{"expired on"}},
		"rejected":                       {true, chain(30 * day), rejected, []string{"not valid .*unknown authority"}},
		"behind an endpoint":             {false, chain(30 * day), rejected, nil},
		"the same, and about to expire":  {false, chain(3 * day), rejected, []string{"expires on"}},
	} {
		p := peer{role: "replica", addr: "b:1", isDialed: c.isDialed}
		wantFindings(t, name, p.check(c.chain, c.rejected), c.want...)
	}
}

// A certificate that is valid only for servers is harmless unless another server verifies it as a client's.
func TestPeersVerifyCertificate(t *testing.T) {
	type settings = map[string]string
	for name, c := range map[string]struct {
		changes            settings
		inGroup, inCluster bool
	}{
		"the manual's settings":         {nil, true, true},
		"optional client certificates":  {settings{"tls-auth-clients": "optional"}, true, true},
		"no client certificates":        {settings{"tls-auth-clients": "no"}, false, true},
		"a separate client certificate": {settings{"tls-client-cert-file": "client.crt"}, false, false},
		"TLS only for clients":          {settings{"tls-replication": "no", "tls-cluster": "no"}, false, false},
	} {
		config := settings{"tls-replication": "yes", "tls-cluster": "yes", "tls-auth-clients": "yes", "tls-client-cert-file": ""}
		maps.Copy(config, c.changes)
		if inGroup, inCluster := peersVerifyCertificate(config, false), peersVerifyCertificate(config, true); inGroup != c.inGroup || inCluster != c.inCluster {
			t.Errorf("%s: got %t in a group and %t in a cluster, want %t and %t", name, inGroup, inCluster, c.inGroup, c.inCluster)
		}
	}

	if peersVerifyCertificate(nil, true) {
		t.Error("got true for a server that refuses CONFIG GET")
	}
}
