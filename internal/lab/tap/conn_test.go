package tap

import (
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

type oneConn struct {
	net.Listener
	conn net.Conn
}

func (l oneConn) Accept() (net.Conn, error) { return l.conn, nil }

// pass writes text to one end of a tapped connection, and returns what arrives at the other.
func pass(from, to net.Conn, text string) string {
	go io.WriteString(from, text)
	_ = to.SetReadDeadline(time.Now().Add(time.Millisecond))
	got, _ := io.ReadAll(to)
	return string(got)
}

// RESP3 allows ordinary commands on a subscribed connection. In RESP2, the tap must add nothing to one.
func TestCommandsAfterSubscribe(t *testing.T) {
	const confirmation, message = ">3 +subscribe +a :1 ", ">3 +message +a +text "
	type turn struct{ command, reply, probeReplies string }
	hello, lock := turn{"HELLO 3", "%0 ", ""}, turn{"SET k me NX PX 1000", message + "+OK ", "*1 +me :1000 "}
	for name, c := range map[string]struct {
		turns []turn
		holds int
	}{
		"two channels": {[]turn{hello, {"SUBSCRIBE a b", confirmation + message + confirmation, ""}, lock}, 1},
		"refused":      {[]turn{hello, {"SUBSCRIBE a b", "-NOPERM ", ""}, lock}, 1},
		"all channels": {[]turn{hello, {"UNSUBSCRIBE", ">3 +unsubscribe +a :1 >3 +unsubscribe +b :0 ", ""}, lock}, 1},
		"RESP2":        {[]turn{{"HELLO 3", "-ERR ", ""}, {"SUBSCRIBE a", "*3 +subscribe +a :1 ", ""}, {lock.command, "-ERR ", ""}}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				tp := New(Config{MaxTTL: time.Second, ProcessOf: func(Connection) int { return 1 }})
				client, socket := net.Pipe()
				server, _ := tp.Listen(oneConn{conn: socket}, 0).Accept()
				defer server.Close()
				encode := strings.NewReplacer(" ", "\r\n").Replace
				for _, turn := range c.turns {
					command := string(appendCommand(nil, strings.Fields(turn.command)...))
					if got := pass(client, server, command); (got == command) != (turn.probeReplies == "") {
						t.Errorf("%s: the server got %q", turn.command, got)
					}
					if got := pass(server, client, encode(turn.reply+turn.probeReplies)); got != encode(turn.reply) {
						t.Errorf("%s: the client got %q", turn.command, got)
					}
				}
				if got := len(tp.Holds()); got != c.holds {
					t.Errorf("got %d holds, want %d", got, c.holds)
				}
			})
		})
	}
}

// The tap follows a request that is sent as soon as its grant is answered, even if the grant's probes are slow.
func TestRequestRightAfterItsGrant(t *testing.T) {
	const (
		foreign = "the-owner-of-another-library"
		plain   = "6d6cc6ac-5e37-8000-8000-0123456789ab"
	)
	for name, c := range map[string]struct {
		owner    string
		releases bool // otherwise the request renews the key for an hour
	}{
		"Plain, renewal":           {plain, false},
		"Plain, release":           {plain, true},
		"another library, renewal": {foreign, false},
		"another library, release": {foreign, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				tp := New(Config{MaxTTL: time.Second, ProcessOf: func(Connection) int { return 1 }})
				client, socket := net.Pipe()
				server, _ := tp.Listen(oneConn{conn: socket}, 0).Accept()
				defer server.Close()
				encode := strings.NewReplacer(" ", "\r\n").Replace

				grant := string(appendCommand(nil, "SET", "k", c.owner, "NX", "PX", "1000"))
				next := string(appendCommand(nil, "EVALSHA", "digest", "1", "k", c.owner))
				pass(client, server, grant)

				// The client continues once it has the grant's reply, which may be before or after the probes'.
				probes := encode("*1 +" + c.owner + " :1000 ")
				if pass(server, client, encode("+OK ")) == "" {
					pass(server, client, probes)
					probes = ""
				}
				if pass(client, server, next) == next {
					t.Fatal("the request was not probed")
				}

				result := encode(":1 *1 +" + c.owner + " :3600000 ")
				if c.releases {
					result = encode(":1 *1 $-1 :-2 ")
				}
				pass(server, client, probes+result)

				h := tp.Holds()[0]
				isReleased := !h.Released.IsZero()
				isRenewed := h.TTL >= time.Hour
				if isReleased != c.releases || isRenewed == c.releases {
					t.Errorf("released: %v, TTL: %v", isReleased, h.TTL)
				}
			})
		})
	}
}

// A push that follows a reply stays behind it. A client-side cache would otherwise store a value after its
// invalidation.
func TestPushBetweenAReplyAndItsProbes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tp := New(Config{MaxTTL: time.Second, ProcessOf: func(Connection) int { return 1 }})
		client, socket := net.Pipe()
		server, _ := tp.Listen(oneConn{conn: socket}, 0).Accept()
		defer server.Close()
		encode := strings.NewReplacer(" ", "\r\n").Replace

		const owner = "the-owner-of-another-library"
		pass(client, server, string(appendCommand(nil, "SET", "k", owner, "NX", "PX", "1000")))

		want := encode("+OK >2 +invalidate *1 +k ")
		if got := pass(server, client, want+encode("*1 +"+owner+" :1000 ")); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}
