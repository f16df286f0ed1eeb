package schema

import (
	"bytes"
	"strings"
)

// This file tells from plain commands whether lua/info.lua would still return the same [Info]. Package
// node calls that a recheck.

// AllowsRecheck reports whether a recheck can replace the script for a node with this info. It
// cannot if the script's result could change merely because time passes, or if the server hides
// something that the recheck needs.
func (i *Info) AllowsRecheck() bool {
	// A replica can come online, and a write error can clear, without changing anything that a recheck compares.
	isSettled := i.RestartWait() == 0 && !i.Suspect && i.Online == i.Replicas && i.WriteError == ""
	return isSettled && i.HasRunID() && !i.viaClient
}

var fullInfoCommand = []any{"info", "server", "memory", "stats", "replication", "persistence"}

// InfoCommand returns the command for the INFO sections that a recheck needs.
func (i *Info) InfoCommand() []any {
	switch {
	case strings.HasPrefix(i.Version, "6."): // Redis 6 accepts only one section, so use the default ones.
		return fullInfoCommand[:1]
	case i.NoFile: // Enabling the file cannot weaken any guarantee.
		return fullInfoCommand[:len(fullInfoCommand)-1]
	}
	return fullInfoCommand
}

// Rechecked returns the parts of i that a recheck verifies.
func (i *Info) Rechecked() Info {
	return Info{
		Meta: i.Meta, Nodes: i.Nodes, Unsaved: i.Unsaved,
		Run: i.Run, Role: i.Role, Evicts: i.Evicts, Events: i.Events, NoFile: i.NoFile,
	}
}

// MatchesINFO reports whether the INFO output agrees with i. It derives each value the same way as
// lua/server.lua.
func (i *Info) MatchesINFO(text []byte) bool {
	f := scanINFO(text)
	if string(f.maxMemory) == "0" || string(f.policy) == "noeviction" || string(f.policy) == "-" {
		f.policy = nil
	}

	lostFile := !i.NoFile && string(f.hasFile) == "0"
	sameEvents := string(bytes.Join(f.events[:], []byte(" "))) == i.Events
	return string(f.run) == i.Run && string(f.role) == i.Role && string(f.policy) == i.Evicts && sameEvents && !lostFile
}

// infoFields are the INFO fields that a recheck verifies. A missing field is "-".
type infoFields struct {
	run, role, maxMemory, policy, hasFile []byte
	events                                [5][]byte // in the order of [Info.Events]
}

var missingField = []byte("-")

// scanINFO extracts the fields in one pass. A search for each took 6% of the client's CPU time for an
// occasional lock.
func scanINFO(text []byte) infoFields {
	m := missingField
	f := infoFields{m, m, m, m, m, [...][]byte{m, m, m, m, m}}
	for line := range bytes.Lines(text) {
		// A line without a colon gets the empty name, which matches no field. As in lua/server.lua, a field that
		// is repeated keeps its first value.
		colon := max(0, bytes.IndexByte(line, ':'))
		if field := f.named(line[:colon]); field != nil && bytes.Equal(*field, m) {
			if value := bytes.TrimRight(line[colon+1:], "\r\n"); len(value) > 0 {
				*field = value
			}
		}
	}
	return f
}

func (f *infoFields) named(name []byte) *[]byte {
	switch string(name) {
	case "run_id":
		return &f.run
	case "role":
		return &f.role
	case "maxmemory":
		return &f.maxMemory
	case "maxmemory_policy":
		return &f.policy
	case "aof_enabled":
		return &f.hasFile
	case "master_replid":
		return &f.events[0]
	case "connected_slaves":
		return &f.events[1]
	case "evicted_keys":
		return &f.events[2]
	case "sync_full":
		return &f.events[3]
	case "sync_partial_ok":
		return &f.events[4]
	}
	return nil
}
