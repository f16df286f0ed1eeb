package members

import (
	"time"

	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// wasFlushedSince reports whether the server has lost its data without restarting, as with FLUSHALL.
// A node cannot record this itself, because its stored run ID is lost along with everything else, so
// only a client with an earlier info can detect it. The result is used only in messages.
func (i Info) wasFlushedSince(earlier Info) bool {
	sameProcess := i.HasRunID() && i.Run == earlier.Run
	if !sameProcess || i.History != earlier.History { // a restart, a promotion or an eviction
		return false
	}
	if earlier.Flushed { // Keep reporting the flush for a while after the wait, which Init may have cut short.
		return i.IsEmpty() || time.UnixMicro(i.Clock).Before(i.Ready.Add(schema.RestartWait(i.Settings.MaxTTL)))
	}
	if earlier.Conf == nil { // A new server is also empty at first, and then gets an ID.
		return false
	}

	// Another client may have seen the empty server first. If so, it has either set the server up as a
	// new node or restored its configuration, which records a data loss.
	wasSetUpAsNew := i.ID != earlier.ID && i.Conf.number() <= 1 // A new node has at most the first configuration.
	hasRecordedLoss := i.ID == earlier.ID && i.Forgot.After(earlier.Forgot)

	// A node also records a loss if a replica may have come from another master (R13), if its
	// append-only file was disabled or incomplete, or if it has taken over again after being superseded.
	hasRejoined := i.servers.name == earlier.servers.name && i.generation() != earlier.generation()
	mayHaveOtherCause := i.Settings.Replicas > 1 || i.Unsaved != "" || i.Dropped || hasRejoined
	return i.IsEmpty() || wasSetUpAsNew || (hasRecordedLoss && !mayHaveOtherCause)
}
