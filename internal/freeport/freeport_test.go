package freeport

import (
	"net"
	"testing"
)

// A second process does not take the port of a node that is down.
func TestPortsOfTwoProcessesDiffer(t *testing.T) {
	taken := map[int]bool{}
	for range 2 {
		a := allocator{claims: map[int]net.PacketConn{}}
		for range portsPerBlock + 1 {
			port, err := a.take()
			if err != nil || taken[port] {
				t.Fatalf("got port %d, %v; want a new one", port, err)
			}
			taken[port] = true
			claim := a.claims[port-port%portsPerBlock]
			if claim == nil {
				t.Skip("this machine does not allow UDP")
			}
			t.Cleanup(func() { _ = claim.Close() })
		}
	}
}
