package node

import "strings"

// This file has what package inspect needs to run scripts of its own on the nodes.

// QueueSource is the beginning of a script that uses the functions of lua/queue.lua, or the numbers
// that Go and the scripts share.
func QueueSource() string { return load("queue") }

// FenceField returns the field of a key's fence counter in quorumlock:fences.
func FenceField(key string) int64 { return NewOwner("", key).fields[0].(int64) }

// IsLock reports whether key may be that of a lock: a caller's, or a slot of a semaphore.
func IsLock(key string) bool {
	return key != "" && (!strings.HasPrefix(key, Prefix) || strings.HasPrefix(key, slotPrefix))
}

// NameOfKey returns what a caller has locked: the name of the semaphore if key is one of its slots,
// and otherwise key.
func NameOfKey(key string) string {
	name, isSlot := strings.CutPrefix(key, slotPrefix+"{")
	if end := strings.LastIndex(name, "}/"); isSlot && end >= 0 {
		return name[:end]
	}
	return key
}

// Refusal returns why the server is no node for this client, or nil: it has other settings, belongs
// to another deployment, or is not in the list. A new node is not refused: it only has to wait.
func (n *Node) Refusal() *Error {
	if why := n.verdict.Load().refusal; why != nil && why.Check != "wait" {
		return why
	}
	return nil
}

// Refuses returns why the node refuses a client with these settings, or nil.
func (i Info) Refuses(s Settings) *Error { return i.differs(s) }

// ServerError explains an error that a script has got from its server, and replied as a text.
func ServerError(text string) *Error { return serverError(replied(text)) }
