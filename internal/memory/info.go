package memory

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/alicebob/miniredis/v2/server"
)

// Callers specifies who may call INFO.
type Callers int

const (
	Everybody  Callers = iota
	NotScripts         // clients but not scripts, as on Redis Software and Redis Cloud
	Nobody
)

// SetInfo overrides INFO fields by name. A field with an empty value is omitted. Passing nil restores
// the defaults.
func (n *Node) SetInfo(fields map[string]string) {
	n.state.Lock()
	defer n.state.Unlock()
	n.info = maps.Clone(fields)
}

// AllowInfo sets which callers may run INFO.
func (n *Node) AllowInfo(to Callers) {
	n.state.Lock()
	defer n.state.Unlock()
	n.callers = to
}

func (n *Node) answerInfo(c *server.Peer) {
	n.state.Lock()
	defer n.state.Unlock()
	switch {
	case n.callers == Nobody:
		c.WriteError("NOPERM this user has no permissions to run the 'info' command")
		return
	case n.callers == NotScripts && c == n.scripts.nested:
		c.WriteError("ERR This Redis command is not allowed from script")
		return
	}
	id := sha(fmt.Sprint(n.Name, n.runs))
	saves := "1"
	if n.unsaved {
		saves = "0"
	}
	uptime := time.Now().Unix() - n.since.Unix() // Like Redis, it counts the ticks of the clock's seconds.
	// The fields that the library's scripts read come first, because Lua searches from the start.
	fields := [][2]string{
		{"role", "master"}, {"maxmemory", "0"}, {"maxmemory_policy", "noeviction"}, {"evicted_keys", strconv.Itoa(n.evicted)}, {"redis_version", "7.0.15"},
		{"connected_slaves", "0"}, {"run_id", id}, {"master_replid", id}, {"master_replid2", strings.Repeat("0", 40)}, {"aof_enabled", saves},
		{"tcp_port", "6379"}, {"redis_mode", "standalone"}, {"uptime_in_seconds", fmt.Sprint(uptime)}, {"loading", "0"},
	}
	replace := func(name, value string) {
		fields = slices.DeleteFunc(fields, func(f [2]string) bool { return f[0] == name })
		fields = append(fields, [2]string{name, value})
	}
	if g := n.group.Load(); g != nil {
		for _, f := range g.info(n) {
			replace(f[0], f[1])
		}
	}
	for name, value := range n.info {
		replace(name, value)
	}
	text := "# Server\r\n"
	for _, f := range fields {
		if f[1] != "" {
			text += f[0] + ":" + f[1] + "\r\n"
		}
	}
	c.WriteBulk(text)
}
