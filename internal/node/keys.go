package node

import (
	"fmt"
	"hash/crc32"
	"strings"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// This file has the names of all keys and channels. docs/design/protocol.md says what each of them holds.
// Released clients use the same names, so none may change.

// Prefix begins the names of all keys and channels that are not the callers' locks.
const Prefix = "quorumlock:"

// The keys of which a node has one.
const (
	MetaKey       = Prefix + "meta"
	nodesKey      = Prefix + "nodes"
	fencesKey     = Prefix + "fences"
	waitingKey    = Prefix + "waiting"
	tombstonesKey = Prefix + "tombstones"
	unsavedKey    = Prefix + "unsaved"
	forgotKey     = Prefix + "forgot"
	replicasKey   = Prefix + "replicas"
	psyncsKey     = Prefix + "psyncs"
	// IgnoresReplicasKey exists if an operator has chosen Replicas 0.
	IgnoresReplicasKey = Prefix + "ignores-replicas"
	// ChangeKey is the key that an operator locks. Its fences are the numbers of lists of nodes.
	ChangeKey = Prefix + "change/"
	// NoKey never exists between two commands. It is for commands that must have no effect.
	NoKey = Prefix + "none"
)

// The beginnings of the keys that belong to a lock, a semaphore or a process.
const (
	SlotPrefix     = Prefix + "slot:"
	limitPrefix    = Prefix + "slots:"
	fullPrefix     = Prefix + "full:"
	ReadersPrefix  = Prefix + "readers:"
	queuePrefix    = Prefix + "queue:"
	reservePrefix  = Prefix + "reserve:"
	namePrefix     = Prefix + "name:"
	membersPrefix  = Prefix + "members:"
	unlockedPrefix = Prefix + "unlocked:"
)

// The channels of a process begin with these, and end with its id: see lua/queue.lua.
const (
	wakeChannel      = Prefix + "wake:"
	wantedChannel    = Prefix + "wanted-of:"
	oldWantedChannel = Prefix + "wanted:"
)

// names stands in front of each script, and gives it the names above. The first result of
// slot_pattern is what the keys of all slots of a semaphore begin with.
var names = luaLocals([][2]string{
	{"own_prefix", Prefix}, {"meta_key", MetaKey}, {"fences_key", fencesKey}, {"waiting_key", waitingKey},
	{"unsaved_key", unsavedKey}, {"forgot_key", forgotKey}, {"replicas_key", replicasKey},
	{"psyncs_key", psyncsKey}, {"ignores_replicas_key", IgnoresReplicasKey}, {"no_key", NoKey},
	{"slot_prefix", SlotPrefix}, {"slot_pattern", "^(" + SlotPrefix + ".*/)%d+$"}, {"limit_prefix", limitPrefix},
	{"full_prefix", fullPrefix}, {"readers_prefix", ReadersPrefix}, {"queue_prefix", queuePrefix},
	{"reserve_prefix", reservePrefix}, {"name_prefix", namePrefix},
	{"wake_channel", wakeChannel}, {"wanted_channel", wantedChannel}, {"old_wanted_channel", oldWantedChannel},
})

// luaLocals returns Lua that declares a variable for each pair of a name and a text.
func luaLocals(pairs [][2]string) (source string) {
	for _, pair := range pairs {
		source += fmt.Sprintf("local %s = '%s'\n", pair[0], pair[1])
	}
	return source
}

// SlotKey returns the key of a semaphore's slot. Callers cannot lock it in another way.
func SlotKey(name string, slot int) string { return fmt.Sprintf("%s{%s}/%d", SlotPrefix, name, slot) }

// LimitKey returns the key that has the limit of the semaphore to which a slot belongs.
func LimitKey(slotKey string) string {
	return limitPrefix + slotKey[:strings.LastIndexByte(slotKey, '/')+1]
}

// NameKey returns the key that has the name of a process.
func NameKey(process string) string { return namePrefix + process }

// membersKey returns the key that has the processes which share the keys with a prefix.
func membersKey(prefix string) string { return membersPrefix + prefix }

// tombstoneKey returns the key that says that a node has just released a ticket.
func tombstoneKey(ticket protocol.Value) string { return unlockedPrefix + ticket.Hash() }

// FenceField returns the field of a key's fence counter in quorumlock:fences.
// Every client must choose the same field (R5): the lower half of the key's CRC-32.
func FenceField(key string) uint16 {
	crc := ^uint32(0)
	for i := range len(key) { // crc32.ChecksumIEEE would need a copy of key on the heap.
		crc = crc32.IEEETable[byte(crc)^key[i]] ^ crc>>8
	}
	return uint16(^crc)
}

// IsLock reports whether key may be that of a lock: a caller's, or a slot of a semaphore.
func IsLock(key string) bool {
	return key != "" && (!strings.HasPrefix(key, Prefix) || strings.HasPrefix(key, SlotPrefix))
}

// NameOfKey returns what a caller has locked: the name of the semaphore if key is one of its slots,
// and otherwise key.
func NameOfKey(key string) string {
	name, isSlot := strings.CutPrefix(key, SlotPrefix+"{")
	if end := strings.LastIndex(name, "}/"); isSlot && end >= 0 {
		return name[:end]
	}
	return key
}
