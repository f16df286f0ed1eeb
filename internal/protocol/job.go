package protocol

import (
	"strings"
	"time"

	"github.com/quorumlock/quorumlock/quorum"
)

// These are the suffixes of a job's note. Released clients recognize a note by [JobPrefix] and
// display the rest verbatim, so they show both outcomes correctly.
const (
	jobEnded  = " has ended"
	jobFailed = " has failed"
)

// RerunAdvice tells an operator how to repeat a failed job before its key expires.
const RerunAdvice = "to run it again sooner, free the key with redlock unlock --force"

// JobNote returns the value that replaces a job's owner after the named process has run the job.
func JobNote(name string, failed bool) string {
	if failed {
		return JobPrefix + name + jobFailed
	}
	return JobPrefix + name + jobEnded
}

// FailedJob reports whether the value is the note left by a failed job.
func (v Value) FailedJob() bool {
	return strings.HasPrefix(string(v), JobPrefix) && strings.HasSuffix(string(v), jobFailed)
}

// sameRunWithin is the most by which the expiry of a job's owner and of its note are expected to differ.
const sameRunWithin = time.Second

// OrJobNote returns the note of the job that h describes, if any node reports it, and otherwise h. A node
// that was down when the job ended still stores its owner, and may be among the first to reply. The note
// of an earlier run does not count, and is recognized by its earlier expiry.
func (h Holding) OrJobNote(replies []Reply, answered quorum.Set) Holding {
	if isRunning := h.Value.Job() && !h.Value.Over(); isRunning && !h.Held {
		notes := Matching(answered, replies, func(r Reply) bool {
			return strings.HasPrefix(string(r.Value), JobPrefix) && r.Left > h.Left-sameRunWithin
		})
		notes.Each(func(i int) { h.Reply, h.Nodes = replies[i], notes })
	}
	return h
}
