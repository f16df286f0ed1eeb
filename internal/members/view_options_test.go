package members

import (
	"crypto/tls"
	"fmt"
	"net"
	"reflect"
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
)

// A server is contacted with the settings of its own address, and inherits the rest from the first address.
func TestOptionsFor(t *testing.T) {
	for given, want := range map[string]string{
		"redis://u:1@a":                 "u:1 db0",
		"redis://u:1@a,d":               "u:1 db0",
		"redis://u:1@a,redis://:4@d":    ":4 db0",
		"redis://:1@a,redis://:4@alias": ":4 db0",
		"redis://:1@a/2,redis://:4@d":   ":4 db2",
		"redis://:1@a,rediss://d":       ":1 db0 tls:",
		"/socket,rediss://:4@d":         ":4 db0 tls:",

		"rediss://:1@a?tls_server_name=x,d":                            ":1 db0 tls:x",
		"rediss://:1@a?tls_server_name=x,redis://:4@d":                 ":4 db0 tls:x",
		"rediss://:1@a?tls_server_name=x,rediss://d":                   ":1 db0 tls:x",
		"rediss://:1@a?tls_server_name=x,rediss://d?tls_server_name=y": ":1 db0 tls:x",
		"rediss://a?tls_server_name=x,rediss://d?tls_server_name=y":    ": db0 tls:y",
		"rediss://:1@a?skip_verify=true,rediss://d?tls_server_name=y":  ":1 db0 tls: unverified",

		// A password is protected as its own address says.
		"rediss://:1@a?skip_verify=true,rediss://:4@d":  ":4 db0 tls:",
		"rediss://:1@a?tls_server_name=x,rediss://:4@d": ":4 db0 tls:",
		"rediss://:1@a?tls_server_name=x,rediss://:1@d": ":1 db0 tls:x",
		"rediss://:1@a,rediss://d?skip_verify=true":     ":1 db0 tls:",
		"rediss://:1@a,rediss://:1@d?skip_verify=true":  ":1 db0 tls: unverified",
		"rediss://a,rediss://d?skip_verify=true":        ": db0 tls: unverified",
	} {
		options, err := access.Options(access.Split(given), nil)
		if err != nil {
			t.Fatal(err)
		}

		o := (&view{given: options}).optionsFor("d:6379", "alias:6379")
		got := fmt.Sprintf("%s:%s db%d", o.Username, o.Password, o.DB)
		if o.TLSConfig != nil {
			got += " tls:" + o.TLSConfig.ServerName
		}
		if skipsVerify(o.TLSConfig) {
			got += " unverified"
		}
		if got != want || o.Addr != "d:6379" || o.Network != "tcp" {
			t.Errorf("%s: got %q at %s %s, want %q", given, got, o.Network, o.Addr, want)
		}
	}
}

// An inherited password keeps the first client's TLS settings and Dialer, either of which may be what protects it.
func TestInheritedPasswordKeepsItsTransport(t *testing.T) {
	for i, first := range []redis.Options{{Dialer: new(tls.Dialer).DialContext}, {TLSConfig: &tls.Config{}}} {
		for j, own := range []redis.Options{
			{TLSConfig: &tls.Config{InsecureSkipVerify: true}},
			{TLSConfig: &tls.Config{}, Dialer: new(net.Dialer).DialContext},
			{Dialer: new(net.Dialer).DialContext},
		} {
			first.Addr, own.Addr = "a:6379", "d:6379"
			first.Password = "1"

			o := (&view{given: []*redis.Options{&first, &own}}).optionsFor(own.Addr)
			sameDialer := reflect.ValueOf(o.Dialer).Pointer() == reflect.ValueOf(first.Dialer).Pointer()
			if o.Password != first.Password || o.TLSConfig != first.TLSConfig || !sameDialer {
				t.Errorf("clients %d and %d: the password is not sent as the first client sends it", i, j)
			}
		}
	}
}

// A node's own password is sent through its own Dialer, which may verify more than the first client does.
func TestOwnPasswordKeepsItsDialer(t *testing.T) {
	first := &redis.Options{Addr: "a:6379", Password: "1", TLSConfig: &tls.Config{InsecureSkipVerify: true}}
	own := &redis.Options{Addr: "d:6379", Password: "4", Dialer: new(tls.Dialer).DialContext}

	o := (&view{given: []*redis.Options{first, own}}).optionsFor(own.Addr)
	if o.Password != own.Password || o.Dialer == nil || o.TLSConfig != nil {
		t.Error("the password is not sent as its own client sends it")
	}
}

// A client with only a user name does not authenticate, so it inherits the credentials like a bare address.
func TestUserNameAloneInheritsThePassword(t *testing.T) {
	first := &redis.Options{Addr: "a:6379", Username: "u", Password: "1"}
	own := &redis.Options{Addr: "d:6379", Username: "u"}

	o := (&view{given: []*redis.Options{first, own}}).optionsFor(own.Addr)
	if o.Username != "u" || o.Password != "1" {
		t.Errorf("got %s:%s, want u:1", o.Username, o.Password)
	}
}
