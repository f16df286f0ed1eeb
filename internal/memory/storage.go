package memory

import (
	"bufio"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/alicebob/miniredis/v2/server"
)

// These databases simulate files on disk. Their keys expire as usual.
const (
	fileDB     = 15 // an append-only file that is no longer being written
	snapshotDB = 14
)

// StopSaving disables the append-only file, like CONFIG SET appendonly no. The next Restart enables
// it again and restores the current contents of database 0, except for keys that have expired.
func (n *Node) StopSaving() {
	if n.setUnsaved(true) {
		return
	}
	n.copyTo(fileDB)
}

// Snapshot saves the current contents of database 0 for [Node.RestartFromSnapshot]. It simulates an
// RDB file, or the last fsync before a power failure. It is invisible to clients.
func (n *Node) Snapshot() {
	n.DB(snapshotDB).FlushDB()
	n.copyTo(snapshotDB)
}

// RestartFromSnapshot is like [Node.Restart], but restores the last Snapshot, except for keys that
// have expired. Cut the node's link first, so that no client sees the intermediate state.
func (n *Node) RestartFromSnapshot() {
	n.Restart(false)
	n.SwapDB(0, snapshotDB)
	n.DB(snapshotDB).FlushDB()
}

// copyTo copies database 0 into the empty database db. It uses a script to make the copy atomic.
func (n *Node) copyTo(db int) {
	const script = `for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('COPY', key, key, 'DB', ARGV[1]) end`
	n.Server().Dispatch(server.NewPeer(bufio.NewWriter(io.Discard)), []string{"EVAL", script, "0", strconv.Itoa(db)})
}

// StartSaving enables the append-only file again, like CONFIG SET appendonly yes. The current data is
// persisted immediately.
func (n *Node) StartSaving() {
	if n.setUnsaved(false) {
		n.DB(fileDB).FlushDB()
	}
}

// load replaces the node's data with the contents of its append-only file.
func (n *Node) load() {
	if n.setUnsaved(false) {
		n.SwapDB(0, fileDB)
		n.DB(fileDB).FlushDB()
	}
}

// setUnsaved sets whether the append-only file is disabled, and returns the previous setting.
func (n *Node) setUnsaved(unsaved bool) (was bool) {
	n.state.Lock()
	defer n.state.Unlock()
	was, n.unsaved = n.unsaved, unsaved
	return was
}

// answerConfig replies to CONFIG GET *append* like a server that fsyncs every write. It returns false
// for any other arguments.
func (n *Node) answerConfig(c *server.Peer, args []string) bool {
	if len(args) != 2 || !strings.EqualFold(args[0], "GET") || args[1] != "*append*" {
		return false
	}
	n.state.Lock()
	defer n.state.Unlock()
	appendonly := "yes"
	if n.unsaved {
		appendonly = "no"
	}
	settings := []string{"appendonly", appendonly, "appendfsync", "always", "no-appendfsync-on-rewrite", "no"}
	c.WriteMapLen(len(settings) / 2)
	for _, word := range settings {
		c.WriteBulk(word)
	}
	return true
}

// SetLoading sets whether the node is loading its data. Meanwhile it accepts connections, but rejects
// most commands with LOADING.
func (n *Node) SetLoading(loading bool) { n.loading.Store(loading) }

// refuseIfLoading reports whether it rejected the command.
func (n *Node) refuseIfLoading(c *server.Peer, cmd string) bool {
	if !n.loading.Load() {
		return false
	}

	switch cmd {
	case "HELLO", "AUTH", "SELECT", "CLIENT", "SUBSCRIBE", "INFO":
		return false
	}
	c.WriteError("LOADING Redis is loading the dataset in memory")
	return true
}

// SetDiskFailing sets whether the node's last save failed. If it did, the node rejects writes and
// PING with MISCONF, as Redis does by default (stop-writes-on-bgsave-error).
func (n *Node) SetDiskFailing(failing bool) { n.failing.Store(failing) }

// refuseIfDiskFails rejects writes and PING while the disk is failing. It reports whether it rejected
// the command.
func (n *Node) refuseIfDiskFails(c *server.Peer, cmd string) bool {
	if !n.failing.Load() || n.scripts.goesOn(c) {
		return false
	}
	if !Writes(cmd) && cmd != "PING" {
		return false
	}
	c.WriteError("MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist to disk.")
	return true
}

// SetFull sets whether the node is out of memory. If it is, the node rejects commands that may add
// data, unless they come from a script that has already written or deleted something (src/script.c,
// scriptVerifyOOM).
func (n *Node) SetFull(full bool) { n.full.Store(full) }

// Evict deletes key, if it exists, and increments the eviction count in INFO. Use [Node.SetInfo] to
// set the eviction policy. A master evicts keys even while it rejects writes because of too few
// replicas. A replica never evicts: it receives its master's evictions as deletions, and does not
// count them.
func (n *Node) Evict(key string) {
	n.Lock()
	defer n.Unlock()
	n.scripts.mayWrite = true
	if _, err := n.scripts.call("DEL", key); err != nil {
		return
	}
	n.state.Lock()
	defer n.state.Unlock()
	n.evicted++
}

var (
	// adding lists the common commands that have the denyoom flag.
	adding = []string{
		"APPEND", "DECR", "DECRBY", "GETSET", "HINCRBY", "HMSET", "HSET", "HSETNX", "INCR", "INCRBY", "LPUSH", "MSET",
		"PSETEX", "RESTORE", "RPUSH", "SADD", "SET", "SETEX", "SETNX", "ZADD", "ZINCRBY",
	}
	// removing lists the other common commands that have the write flag.
	removing = []string{
		"DEL", "EXPIRE", "EXPIREAT", "GETDEL", "HDEL", "LPOP", "PERSIST", "PEXPIRE", "PEXPIREAT", "RENAME", "RPOP", "SREM",
		"UNLINK", "ZPOPMAX", "ZPOPMIN", "ZREM", "ZREMRANGEBYRANK", "ZREMRANGEBYSCORE",
	}
)

// Writes reports whether cmd, which must be uppercase, is one of the common commands that modify a
// key.
func Writes(cmd string) bool { return slices.Contains(adding, cmd) || slices.Contains(removing, cmd) }

// refuseIfFull rejects commands that may add data while the node is out of memory. It reports whether
// it rejected the command.
func (n *Node) refuseIfFull(c *server.Peer, cmd string) bool {
	if !n.full.Load() {
		return false
	}
	if c == n.scripts.nested {
		n.scripts.wrote = n.scripts.wrote || slices.Contains(removing, cmd)
		if n.scripts.wrote {
			return false
		}
	}
	if !slices.Contains(adding, cmd) {
		return false
	}
	c.WriteError("OOM command not allowed when used memory > 'maxmemory'.")
	return true
}
