//go:build !linux

package node

import "net"

// isAcknowledged reports false, because it is implemented only for Linux.
func isAcknowledged(net.Conn) bool { return false }
