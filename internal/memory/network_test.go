package memory_test

import (
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
)

const (
	rtt    = 100 * time.Millisecond
	setKey = "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n"
)

// connect opens a connection across network. send writes to it without waiting for the reply.
func connect(t *testing.T, network *memory.Network) (_ *memory.Node, _ net.Conn, send func(command string)) {
	node := memory.New("10.0.0.1:6379")
	t.Cleanup(node.Close)

	network.SetRTT(rtt)
	conn, err := network.Dialer(func() *memory.Node { return node })(t.Context(), "tcp", node.Name)
	if err != nil {
		t.Fatal(err)
	}

	return node, conn, func(command string) {
		if _, err := io.WriteString(conn, command); err != nil {
			t.Fatal(err)
		}
	}
}

// TCP retransmits after 0.2, 0.6 and 1.4 s, even if the data was written just before the loss began.
func TestDataInFlightWaitsForItsRetransmission(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var network memory.Network
		node, _, send := connect(t, &network)

		send(setKey)
		time.Sleep(rtt / 4)
		network.Begin(memory.PacketLoss)
		time.Sleep(time.Second)
		network.Heal()

		time.Sleep(300 * time.Millisecond)
		if node.Exists("k") {
			t.Error("the command arrived before its retransmission")
		}

		network.Drain()
		if !node.Exists("k") {
			t.Error("the command never arrived")
		}
	})
}

func TestDataOfAClosedConnection(t *testing.T) {
	for _, test := range []struct {
		outage  memory.Outage
		linger  int
		arrives bool
	}{{memory.PacketLoss, -1, true}, {memory.PacketLoss, 0, false}, {memory.Hang, 0, true}} {
		synctest.Test(t, func(t *testing.T) {
			var network memory.Network
			node, conn, send := connect(t, &network)

			network.Begin(test.outage)
			send(setKey)
			time.Sleep(time.Second)
			_ = conn.(interface{ SetLinger(int) error }).SetLinger(test.linger)
			_ = conn.Close()
			network.Heal()
			network.Drain()

			if got := node.Exists("k"); got != test.arrives {
				t.Errorf("%+v: got %v", test, got)
			}
		})
	}
}

func TestEarlyWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var network memory.Network
		_, _, send := connect(t, &network)

		for i, step := range []struct {
			after   time.Duration
			isEarly bool
		}{{0, false}, {0, false}, {rtt, false}, {rtt / 2, true}, {rtt, false}} {
			time.Sleep(step.after)
			send(setKey)
			if got := network.HasEarlyWrite(); got != step.isEarly {
				t.Errorf("write %d: got %v, want %v", i, got, step.isEarly)
			}
		}
	})
}

// A rejected command counts, but one that never arrives does not.
func TestUsage(t *testing.T) {
	const getInScript = "*3\r\n$4\r\nEVAL\r\n$21\r\nredis.call('GET','a')\r\n$1\r\n0\r\n"

	synctest.Test(t, func(t *testing.T) {
		var network memory.Network
		node, _, send := connect(t, &network)

		node.FailShard("k", "LOADING")
		send(setKey + getInScript)
		network.Drain()
		network.Begin(memory.DeadPath)
		send(setKey)
		time.Sleep(rtt)

		want := memory.Usage{Commands: 2, ScriptCommands: 1, Bytes: int64(len(setKey + getInScript))}
		if got := node.TakeUsage(); got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
		if node.Exists("k") {
			t.Error("the failed shard stored a key")
		}
	})
}
