package main

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// enableTLS opens a TLS port on each node. It returns their addresses and the certificate to trust.
func enableTLS(ctx context.Context, bed *testbed.Bed, keyBits int) (addrs []string, certificate []byte, err error) {
	certificate, key, err := newCertificate(keyBits)
	if err != nil {
		return nil, nil, err
	}
	ports, err := freePorts(len(bed.Nodes()))
	if err != nil {
		return nil, nil, err
	}
	for i, node := range bed.Nodes() {
		file := filepath.Join(node.Dir, "tls.pem")
		if err := os.WriteFile(file, slices.Concat(certificate, key), 0o600); err != nil {
			return nil, nil, err
		}
		client := redis.NewClient(&redis.Options{Addr: node.Addr()})
		defer client.Close()
		for _, setting := range [][2]string{{"tls-cert-file", file}, {"tls-key-file", file}, {"tls-auth-clients", "no"}, {"tls-port", ports[i]}} {
			if err := client.ConfigSet(ctx, setting[0], setting[1]).Err(); err != nil {
				return nil, nil, fmt.Errorf("enable TLS, which needs a redis-server built with it: %w", err)
			}
		}
		addrs = append(addrs, "rediss://127.0.0.1:"+ports[i])
	}
	return addrs, certificate, nil
}

// newCertificate returns a self-signed certificate for 127.0.0.1 and its key, both in PEM. The key
// is RSA, a common choice whose handshakes are expensive for the server.
func newCertificate(keyBits int) (certificate, key []byte, err error) {
	private, err := rsa.GenerateKey(rand.Reader, keyBits)
	if err != nil {
		return nil, nil, err
	}
	template := &x509.Certificate{
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore:   time.Now().Add(-time.Hour),
		NotAfter:    time.Now().Add(24 * time.Hour),
	}
	template.Subject.CommonName = "benchmark"
	signed, err := x509.CreateCertificate(rand.Reader, template, template, &private.PublicKey, private)
	if err != nil {
		return nil, nil, err
	}
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed}),
		pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(private)}), nil
}
