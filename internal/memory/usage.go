package memory

import (
	"net"
	"sync/atomic"
)

// Usage is what has reached a node from all of its clients.
type Usage struct {
	Commands       int64 // sent by clients, including those that open a connection
	ScriptCommands int64 // called by scripts
	Bytes          int64 // sent by clients
}

// TakeUsage returns the node's usage since the previous call.
func (n *Node) TakeUsage() Usage {
	return Usage{
		Commands:       n.meter.commands.Swap(0),
		ScriptCommands: n.meter.scriptCommands.Swap(0),
		Bytes:          n.meter.bytes.Swap(0),
	}
}

// meter accumulates a node's [Usage].
type meter struct {
	commands, scriptCommands, bytes atomic.Int64
}

// meteredConn is the server's end of a connection.
type meteredConn struct {
	net.Conn
	meter *meter
}

func (c meteredConn) Read(p []byte) (int, error) {
	count, err := c.Conn.Read(p)
	c.meter.bytes.Add(int64(count))
	return count, err
}
