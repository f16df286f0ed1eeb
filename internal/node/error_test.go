package node

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/memory"
)

// serverReply is an error reply from a server.
type serverReply string

func (s serverReply) Error() string { return string(s) }
func (s serverReply) RedisError()   {}

// Errors from a script's commands are recognized in the wording of every Redis version.
func TestExplainScriptErrors(t *testing.T) {
	const hash = "bd6f3018b28bbdb36260f19d3c44afed740db987"
	const before, behind = "ERR Error running script (call to f_" + hash + "): @user_script:1: ", " script: " + hash + ", on @user_script:1."
	const advice = " (the Redis user needs " + ACL + " and a pattern for your keys)"
	for _, c := range []struct {
		version, reply, want string
		permanent            bool
	}{
		{"Redis 6.2", before + "@user_script: 1: The user executing the script can't run this command", "The user executing the script can't run this command" + advice, true},
		{"Redis 7.0", "ERR The user executing the script can't run this command" + behind, "ERR The user executing the script can't run this command" + advice, true},
		{"Redis 7.2", "ERR ACL failure in script: No permissions to access a channel" + behind, "ERR ACL failure in script: No permissions to access a channel" + advice, true},
		{"Redis 6.2", before + "WRONGTYPE Operation against a key", "WRONGTYPE Operation against a key", true},
		{"Redis 7.0", "WRONGTYPE Operation against a key" + behind, "WRONGTYPE Operation against a key", true},
		{"Valkey 9.1", "OOM command not allowed script: on @user_script:12.", "OOM command not allowed", false},
		{"Redis 6.2", before + "@user_script: 1: -OOM command not allowed", "OOM command not allowed", false},
		{"Redis 7.0", "OOM command not allowed" + behind, "OOM command not allowed", false},
	} {
		got := Explain(serverReply(c.reply), time.Second)
		if got.Error() != c.want || got.Permanent != c.permanent {
			t.Errorf("%s: got %q, permanent %v, want %q, %v", c.version, got, got.Permanent, c.want, c.permanent)
		}
	}
}

// A connection error identifies the server that failed, either the one that was queried or the master
// that it named, and keeps its code. Both must survive go-redis unwrapping the error once.
func TestErrorsOfConnectionsNameTheServer(t *testing.T) {
	asked := memory.New("asked:1")
	t.Cleanup(asked.Close)
	asked.Server().SetPreHook(func(c *server.Peer, cmd string, _ ...string) bool {
		if cmd == "CLUSTER" {
			c.WriteRaw("*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n$6\r\nmaster\r\n:2\r\n")
		}
		return cmd == "CLUSTER"
	})
	refused := &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
	otherName := &tls.CertificateVerificationError{Err: x509.HostnameError{Certificate: &x509.Certificate{}, Host: "master"}}
	expired := &tls.CertificateVerificationError{Err: x509.CertificateInvalidError{Reason: x509.Expired}}
	for _, c := range []struct {
		asked string // empty: the master is dialed directly
		err   error  // returned for every server except asked:1
		want  string
		code  Code
	}{
		{"dead:1", refused, "cannot find the master; dead:1: ", NoConnection},
		{"asked:1", refused, "master master:2: ", NoConnection},
		{"asked:1", otherName, "master master:2: ", BadCertificate},
		{"", otherName, "x509", BadCertificate},
		{"", expired, "x509", BadCertificate},
	} {
		dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
			if addr == asked.Name {
				return asked.Connect(ctx, network, addr)
			}
			return nil, c.err
		}
		o := &redis.Options{Addr: "master:2", Dialer: dial}
		if c.asked != "" {
			o = access.Cluster(o, []string{c.asked})[0]
		}
		client := Connect(t.Context(), o, time.Minute)
		got := Explain(client.Ping(t.Context()).Err(), time.Minute)
		_ = client.Close()
		if !strings.Contains(got.Text, c.want) || got.Code != c.code {
			t.Errorf("%s, %v: got %q with the code %q", c.asked, c.err, got, got.Code)
		}
	}
}
