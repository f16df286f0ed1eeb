package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"testing"
	"time"
)

// authority is a CA for tests.
type authority struct {
	tls.Certificate
	lifetime     time.Duration // of the certificates that it issues
	isForServers bool          // they are not valid for clients, although the manual asks for that
	isForNames   bool          // they lack the IP addresses
	chain        string        // follows them in their files
}

const year = 365 * 24 * time.Hour

func newAuthority(t *testing.T) authority {
	t.Helper()
	return authorityFor(t, year, nil)
}

// authorityFor returns a CA that expires after left. It is an intermediate one if it has a parent.
func authorityFor(t *testing.T, left time.Duration, parent *tls.Certificate) authority {
	t.Helper()
	own := &x509.Certificate{IsCA: true, BasicConstraintsValid: true, NotAfter: time.Now().Add(left)}
	a := authority{Certificate: sign(t, own, parent), lifetime: time.Hour}
	if parent != nil {
		a.chain = asPEM("CERTIFICATE", a.Leaf.Raw)
	}
	return a
}

// issue writes a new certificate for localhost and the machines' loopback addresses to path.crt, and its key to path.key.
func (a authority) issue(t *testing.T, path string) tls.Certificate {
	t.Helper()
	names := &x509.Certificate{
		DNSNames: []string{"localhost"},
		NotAfter: time.Now().Add(a.lifetime),
		// The manual asks for these usages. A certificate that lists none would be valid for any.
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	if a.isForServers {
		names.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
	}
	for last := range byte(8) {
		names.IPAddresses = append(names.IPAddresses, net.IP{127, 0, 0, 1 + last})
	}
	if a.isForNames {
		names.IPAddresses = nil
	}
	issued := sign(t, names, &a.Certificate)
	key, err := x509.MarshalPKCS8PrivateKey(issued.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	write(t, path+".crt", asPEM("CERTIFICATE", issued.Leaf.Raw)+a.chain)
	write(t, path+".key", asPEM("PRIVATE KEY", key))
	return issued
}

// trust writes the given CAs' certificates to a file.
func trust(t *testing.T, file string, authorities ...authority) {
	t.Helper()
	text := ""
	for _, a := range authorities {
		text += asPEM("CERTIFICATE", a.Leaf.Raw)
	}
	write(t, file, text)
}

// sign creates a certificate with a new key. If signer is nil, the certificate is self-signed.
func sign(t *testing.T, template *x509.Certificate, signer *tls.Certificate) tls.Certificate {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template.Subject = pkix.Name{CommonName: rand.Text()}
	template.NotBefore = time.Now().Add(-year) // Doctor judges the time that is left by the lifetime.
	if signer == nil {
		signer = &tls.Certificate{Leaf: template, PrivateKey: key}
	}
	raw, err := x509.CreateCertificate(rand.Reader, template, signer.Leaf, &key.PublicKey, signer.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	leaf, err := x509.ParseCertificate(raw)
	if err != nil {
		t.Fatal(err)
	}
	return tls.Certificate{Certificate: [][]byte{raw}, PrivateKey: key, Leaf: leaf}
}

func asPEM(kind string, raw []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: raw}))
}
