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
				pass := func(from, to net.Conn, text string) string {
					go io.WriteString(from, text)
					_ = to.SetReadDeadline(time.Now().Add(time.Millisecond))
					got, _ := io.ReadAll(to)
					return string(got)
				}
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
