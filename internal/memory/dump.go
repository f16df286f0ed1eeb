package memory

import (
	"fmt"
	"slices"
	"time"
)

// This file copies database 0 from a master to a replica.

// entry is one key in a dump.
type entry struct {
	key     string
	write   []string  // the command that stores it
	expires time.Time // on the master's clock, as Redis replicates it; zero means no expiry
}

// dump returns the node's strings, hashes and sorted sets. Scripts are blocked while it runs.
func (n *Node) dump() (all []entry) {
	n.tick()
	n.Lock()
	defer n.Unlock()
	for _, key := range n.wordsLocked("KEYS", "*") {
		e := entry{key: key}
		switch kind := n.wordsLocked("TYPE", key); kind[0] {
		case "string":
			e.write = append([]string{"SET", key}, n.wordsLocked("GET", key)...)
		case "hash":
			e.write = append([]string{"HSET", key}, n.wordsLocked("HGETALL", key)...)
		case "zset":
			pairs := n.wordsLocked("ZRANGE", key, "0", "-1", "WITHSCORES")
			slices.Reverse(pairs) // ZADD takes the score first.
			e.write = append([]string{"ZADD", key}, pairs...)
		default:
			continue
		}
		if reply, _ := n.scripts.call("PTTL", key); reply.(int) >= 0 {
			e.expires = n.Now().Add(time.Duration(reply.(int)+1) * time.Millisecond) // PTTL rounds down.
		}
		all = append(all, e)
	}
	return all
}

// restoreLocked replaces the node's keys.
func (n *Node) restoreLocked(all []entry) {
	n.scripts.restoring = true
	defer func() { n.scripts.restoring = false }()
	n.wordsLocked("FLUSHDB")
	for _, e := range all {
		n.wordsLocked(e.write...)
		if !e.expires.IsZero() {
			n.wordsLocked("PEXPIRE", e.key, fmt.Sprint(e.expires.Sub(n.Now()).Milliseconds()))
		}
	}
}

// wordsLocked executes a command as if from a script, and returns the reply as strings.
func (n *Node) wordsLocked(args ...string) (words []string) {
	reply, err := n.scripts.call(args...)
	if err != nil {
		panic(fmt.Sprint(args, ": ", err)) // Unreachable: this file only uses commands that match the key's type.
	}
	parts, isList := reply.([]any)
	if !isList {
		parts = []any{reply}
	}
	for _, part := range parts {
		words = append(words, fmt.Sprint(part))
	}
	return words
}
