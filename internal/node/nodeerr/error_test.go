package nodeerr

import (
	"testing"
	"time"
)

// serverReply is an error reply from a server.
type serverReply string

func (s serverReply) Error() string { return string(s) }
func (s serverReply) RedisError()   {}

// Errors from a script's commands are recognized in the wording of every Redis version.
func TestExplainScriptErrors(t *testing.T) {
	const hash = "bd6f3018b28bbdb36260f19d3c44afed740db987"
	const before, behind = "ERR Error running script (call to f_" + hash + "): @user_script:1: ", " script: " + hash + ", on @user_script:1."
	const advice = " (" + NeedsACL + ")"
	for _, c := range []struct {
		version, reply, want string
		permanent            bool
	}{
		{"Redis 6.2", before + "@user_script: 1: The user executing the script can't run this command",
			"The user executing the script can't run this command" + advice, true},
		{"Redis 7.0", "ERR The user executing the script can't run this command" + behind,
			"ERR The user executing the script can't run this command" + advice, true},
		{"Redis 7.2", "ERR ACL failure in script: No permissions to access a channel" + behind,
			"ERR ACL failure in script: No permissions to access a channel" + advice, true},
		{"Redis 6.2", before + "WRONGTYPE Operation against a key", "WRONGTYPE Operation against a key", true},
		{"Redis 7.0", "WRONGTYPE Operation against a key" + behind, "WRONGTYPE Operation against a key", true},
		{"Valkey 9.1", "OOM command not allowed script: on @user_script:12.", "OOM command not allowed", false},
		{"Redis 6.2", before + "@user_script: 1: -OOM command not allowed", "OOM command not allowed", false},
		{"Redis 7.0", "OOM command not allowed" + behind, "OOM command not allowed", false},
	} {
		got := Explain(serverReply(c.reply), time.Second)
		if got.Error() != c.want || got.Permanent != c.permanent {
			t.Errorf("%s: got %q, permanent %v, want %q, %v", c.version, got, got.Permanent, c.want, c.permanent)
		}
	}
}
