package protocol

import "strings"

// These are the suffixes of a job's note. They are stored, so they must not change.
const (
	jobEnded  = " has ended"
	jobFailed = " has failed"
)

// RerunAdvice tells an operator how to repeat a failed job before its key expires.
const RerunAdvice = "to run it again sooner, free the key with redlock unlock --force, and wait for as long as that command says"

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
