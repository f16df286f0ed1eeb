package sentinel

import (
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

func send(t *testing.T, server *redis.Client, command string) {
	t.Helper()
	var args []any
	for word := range strings.FieldsSeq(command) {
		args = append(args, strings.Trim(word, `"`))
	}
	if err := server.Do(t.Context(), args...).Err(); err != nil {
		t.Fatal(command, ": ", err)
	}
}

// CheckReplication names what a master would reject, without revealing a password. A replica that it
// accepts does sync.
func TestReplicationCredentials(t *testing.T) {
	t.Parallel()
	master, replica := startServer(t, "--repl-diskless-sync-delay", "0"), startServer(t)
	host, port, _ := net.SplitHostPort(master.Options().Addr)
	for _, c := range []struct{ rules, user, password, want string }{
		{"", "", "", ""},
		{"", "nobody", "", ""},
		{"", "", "hunter2", "has no password"},
		{"", "default", "hunter2", ""},
		{"", "nobody", "hunter2", "does not exist"},
		{"on >hunter1 >hunter2 +psync +replconf", "copy", "hunter2", ""},
		{"on >hunter2 +@admin", "copy", "hunter2", ""},
		{"on nopass +@all", "copy", "hunter2", ""},
		{"off >hunter2 +@all", "copy", "hunter2", "is disabled"},
		{"on >hunter1 +@all", "copy", "hunter2", "differs from masterauth"},
		{"on >hunter2 +replconf +ping", "copy", "hunter2", "lacks +psync there"},
		{"on >hunter2 +@all -@dangerous", "copy", "hunter2", "lacks +psync +replconf there"},
	} {
		send(t, replica, "REPLICAOF NO ONE")
		send(t, master, "ACL SETUSER copy reset "+c.rules)
		send(t, replica, fmt.Sprintf("CONFIG SET masteruser %q", c.user))
		send(t, replica, fmt.Sprintf("CONFIG SET masterauth %q", c.password))
		servers := ReadServers(t.Context(), []*redis.Client{master, replica})
		flaw := servers[1].CheckReplication(servers[0])
		wantFlaw(t, fmt.Sprint(c), flaw, c.want)
		if strings.Contains(fmt.Sprint(flaw, servers, servers[1].login), "hunter") {
			t.Errorf("%v: a password was kept", c)
		}
		if c.want == "" {
			send(t, replica, "REPLICAOF "+host+" "+port)
			testutil.Until(t, fmt.Sprint("a sync with ", c), func() bool {
				return strings.Contains(replica.Info(t.Context()).Val(), "master_link_status:up")
			})
		}
	}
}

// Credentials that cannot be read are assumed to be correct.
func TestUnreadableCredentials(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"CONFIG", "ACL", "COMMAND"} {
		server := startServer(t, "--masterauth", "wrong", "--rename-command", command, "")
		s := ReadServers(t.Context(), []*redis.Client{server})[0]
		if flaw := s.CheckReplication(s); flaw != nil || s.Err == nil {
			t.Errorf("without %s: got the flaw %v and the error %v", command, flaw, s.Err)
		}
	}
}

// CheckMonitoring names the rules that Sentinel's user lacks.
func TestMonitoringPermissions(t *testing.T) {
	t.Parallel()
	admin := startServer(t)
	send(t, admin, "ACL SETUSER watcher on >password +@all")
	sentinel := node.Connect(t.Context(), &redis.Options{Addr: admin.Options().Addr, Username: "watcher", Password: "password"}, time.Minute)
	defer sentinel.Close()
	send(t, sentinel, "CLIENT SETNAME sentinel-0123abcd-cmd")
	for rules, want := range map[string]string{
		"&*":                     "",
		"&other &__sentinel__:*": "",
		"&" + HelloChannel:       "",
		"":                       "lacks &" + HelloChannel + " there",
		"&other -ping":           "lacks +ping &" + HelloChannel + " there",
		"&* -@pubsub":            "lacks +subscribe +publish there",
	} {
		send(t, admin, "ACL SETUSER watcher resetchannels +@all "+rules)
		wantFlaw(t, rules, ReadServers(t.Context(), []*redis.Client{admin})[0].CheckMonitoring(), want)
	}
}
