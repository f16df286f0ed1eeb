package members

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// unsaved records which nodes have run without their append-only file (R6).
//
// The durable mark, written by redlock init --durable, lets a node skip its restart wait. A node that
// has run without its file may restart from an old file that still contains the mark. The node cannot
// remove the mark from that file, because the file is no longer being written. All nodes therefore
// store this record in quorumlock:unsaved, and clients merge the copies.
//
// The map is keyed by node ID, and each value is a time on that node's clock, in µs. The node's
// durable mark is void unless the restart wait in its meta key ends after that time. Running redlock
// init --durable again writes a later mark, so entries never need to be removed.
type unsaved map[string]int64

// parseUnsaved parses "ID=TIME,ID=TIME", skipping malformed entries. An ID must not contain whitespace,
// because the record is passed to lua/info.lua as one word of a space-separated argument.
func parseUnsaved(text string) unsaved {
	var u unsaved
	for entry := range strings.SplitSeq(text, ",") {
		id, number, _ := strings.Cut(entry, "=")
		if until, err := strconv.ParseInt(number, 10, 64); err == nil && !strings.ContainsAny(id, " \t\r\n\v\f") {
			u = u.with(id, until)
		}
	}
	return u
}

func (u unsaved) String() string {
	var entries []string
	for _, id := range slices.Sorted(maps.Keys(u)) {
		entries = append(entries, fmt.Sprint(id, "=", u[id]))
	}
	return strings.Join(entries, ",")
}

// with voids a node's durable marks up to the given time. It may modify u, and returns the result.
func (u unsaved) with(id string, until int64) unsaved {
	if u == nil {
		u = make(unsaved)
	}
	u[id] = max(u[id], until)
	return u
}

// learn merges a node's stored record into u, and adds the node itself if it is running without its
// append-only file. It may modify u, and returns the result.
func (u unsaved) learn(i Info) unsaved {
	for id, until := range i.unsaved {
		u = u.with(id, until)
	}

	setUp := i.ID != "" && i.Meta != ""
	if i.NoFile && setUp {
		until := i.Ready
		if i.RestartWait() > 0 { // Init may cut the wait short, and the mark it writes must be valid.
			until = i.WaitBegan()
		}
		u = u.with(i.ID, until.UnixMicro())
	}
	return u
}

// voids reports whether the durable mark in a node's info is void.
func (u unsaved) voids(i Info) bool {
	return i.Durable && i.Ready.UnixMicro() <= u[i.ID]
}

// errUnsaved excludes a node from voting until its void mark is removed and its restart wait has
// started.
var errUnsaved = &nodeerr.Error{Code: nodeerr.Waits, Text: "restarted with an old append-only file: will grant locks after a restart wait"}

// propagateUnsaved amends the decisions in two ways: every node must store the merged record of
// which nodes have run without their append-only file, and a node with a void mark cannot vote.
func (v *view) propagateUnsaved(layout *Layout, decisions []decision) {
	if v.plain {
		return
	}
	if layout.Conf != nil {
		maps.DeleteFunc(v.unsaved, func(id string, _ int64) bool { return !layout.Conf.has(id) })
	}

	merged := v.unsaved.String()
	for i := range layout.voterIndexes {
		info := v.observed[i].info
		decided := &decisions[i]

		// A newer configuration may have members whose entries were just dropped above. The votes of a node
		// with such a configuration do not count for this client anyway (R10).
		writable := info.Meta != "" && info.CannotVote() == nil
		hasNewerConf := info.Conf.number() > layout.Number
		mayUpdate := writable && !hasNewerConf
		if decided.excluded != nil || !mayUpdate {
			continue
		}

		void := v.unsaved.voids(info)
		if void {
			decided.excluded = errUnsaved
		}

		// A pending update also makes the node run the info script, which removes a void mark.
		if void || !maps.Equal(info.unsaved, v.unsaved) {
			decided.update.UnsavedFrom = info.Unsaved
			decided.update.Unsaved = merged
		}
	}
}
