package memory

import (
	"bufio"
	"io"

	"github.com/alicebob/miniredis/v2/server"
	lua "github.com/yuin/gopher-lua"
)

// An Interceptor is called with the KEYS and ARGV of each script, before the script runs. It may return nil.
type Interceptor func(keys, args []string) ReplyEditor

// A ReplyEditor receives a script's reply, an array in which anything but an integer appears as 0. It
// returns the elements to replace, by index. If it blocks, it delays only the script's own connection.
type ReplyEditor func(reply []int64) map[int]int64

// Intercept passes all later scripts to i.
func (n *Node) Intercept(i Interceptor) { n.interceptor.Store(&i) }

// Execute runs a command regardless of network faults, and discards its reply.
func (n *Node) Execute(command []string) {
	n.Server().Dispatch(server.NewPeer(bufio.NewWriter(io.Discard)), command)
}

func (n *Node) intercept(keys, args []string) ReplyEditor {
	if i := n.interceptor.Load(); i != nil {
		return (*i)(keys, args)
	}
	return nil
}

func (edit ReplyEditor) apply(reply lua.LValue) {
	array, ok := reply.(*lua.LTable)
	if edit == nil || !ok {
		return
	}
	numbers := make([]int64, array.Len())
	for i := range numbers {
		number, _ := array.RawGetInt(i + 1).(lua.LNumber)
		numbers[i] = int64(number)
	}
	for i, number := range edit(numbers) {
		array.RawSetInt(i+1, lua.LNumber(number))
	}
}
