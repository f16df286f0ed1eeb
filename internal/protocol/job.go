package protocol

import "strings"

// These end the note of a job. Released clients recognize a note by [JobPrefix] and display the rest as it
// is, so they show both outcomes correctly.
const (
	jobEnded  = " has ended"
	jobFailed = " has failed"
)

// RerunAdvice tells an operator how to repeat a failed job before its key expires.
const RerunAdvice = "to run it again sooner, free the key with redlock unlock --force"

// JobNote returns the value that replaces the owner of a job when the named process has run it.
func JobNote(name string, failed bool) string {
	if failed {
		return JobPrefix + name + jobFailed
	}
	return JobPrefix + name + jobEnded
}

// FailedJob reports whether the value is the note of a job that has failed.
func (v Value) FailedJob() bool {
	return strings.HasPrefix(string(v), JobPrefix) && strings.HasSuffix(string(v), jobFailed)
}
