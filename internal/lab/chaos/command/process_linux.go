package command

import (
	"encoding/binary"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/lab/tap"
)

// socketInode asks the kernel for the inode of the client's end of a connection; see sock_diag(7). It
// returns 0 if that fails. It takes microseconds, whereas reading /proc/net/tcp takes 8 ms or more, which
// would delay the first lock request on every connection.
func socketInode(c tap.Connection) uint32 {
	const requestSize, inodeAt = unix.NLMSG_HDRLEN + 56, unix.NLMSG_HDRLEN + 68
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return 0
	}
	defer unix.Close(fd)

	request := make([]byte, requestSize)
	binary.NativeEndian.PutUint32(request, requestSize)
	binary.NativeEndian.PutUint16(request[4:], unix.SOCK_DIAG_BY_FAMILY)
	binary.NativeEndian.PutUint16(request[6:], unix.NLM_F_REQUEST)
	body := request[unix.NLMSG_HDRLEN:] // struct inet_diag_req_v2
	body[0] = unix.AF_INET
	body[1] = unix.IPPROTO_TCP
	binary.BigEndian.PutUint16(body[8:], c.Client.Port())
	binary.BigEndian.PutUint16(body[10:], c.Proxy.Port())
	copy(body[12:], c.Client.Addr().Unmap().AsSlice())
	copy(body[28:], c.Proxy.Addr().Unmap().AsSlice())
	binary.NativeEndian.PutUint64(body[48:], ^uint64(0)) // INET_DIAG_NOCOOKIE
	if _, err := unix.Write(fd, request); err != nil {
		return 0
	}

	reply := make([]byte, 1024)
	n, _, err := unix.Recvfrom(fd, reply, unix.MSG_DONTWAIT) // the kernel answers during the write
	if err != nil || n < inodeAt+4 || binary.NativeEndian.Uint16(reply[4:]) != unix.SOCK_DIAG_BY_FAMILY {
		return 0
	}
	return binary.NativeEndian.Uint32(reply[inodeAt:])
}
