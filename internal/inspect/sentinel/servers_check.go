package sentinel

import (
	"fmt"
	"path"
	"slices"
	"strings"
)

// This file evaluates what servers.go has read. It does no I/O.

// HelloChannel is the channel on which each Sentinel announces itself to its servers every 2 s.
const HelloChannel = "__sentinel__:hello"

var (
	// replication lists the commands that a replica needs to sync and to confirm writes.
	replication = []string{"psync", "replconf"}
	// monitoring lists the commands that a Sentinel needs to monitor a server.
	monitoring = []string{"ping", "info", "subscribe", "publish"}
)

const grantIt = "grant the permission with ACL SETUSER, and update redis.conf"

// RunID returns the server's run ID, or "" if it is unknown.
func (s Server) RunID() string { return s.info["run_id"] }

// IsMaster reports whether the server is known to be a master.
func (s Server) IsMaster() bool { return s.info["role"] == "master" }

// IsExcluded reports whether the server is a replica with priority 0, which Sentinel never promotes.
func (s Server) IsExcluded() bool { return s.info["slave_priority"] == "0" }

// IsUnlinked reports whether the server is a replica that is neither in sync nor receiving a full sync.
func (s Server) IsUnlinked() bool {
	return s.info["master_link_status"] == "down" && s.info["master_sync_in_progress"] == "0"
}

// IsReplacedMaster reports whether the server has had replicas since it started, and has not been in sync
// with a master since it was demoted.
func (s Server) IsReplacedMaster() bool {
	hadReplicas := s.info["sync_full"] != "0" || s.info["sync_partial_ok"] != "0"
	return hadReplicas && s.info["master_link_down_since_seconds"] == "-1"
}

// CheckReplication returns a flaw if master would reject the server as its replica, or else nil. A link that
// is up proves nothing, because the server may have connected with other credentials or to another master.
func (s Server) CheckReplication(master Server) *Flaw {
	if s.login == nil || master.byCertificate && s.login.hash == "" {
		return nil
	}
	name := s.login.user()
	u, isKnown := master.users[name]
	if !isKnown {
		return nil
	}
	if why := u.rejects(*s.login); why != "" {
		return &Flaw{
			fmt.Sprintf("%s cannot replicate from %s, where the user %q %s", s.Addr, master.Addr, name, why),
			fmt.Sprintf("correct masteruser and masterauth on %s with CONFIG SET, or the user on %s with ACL SETUSER, and update redis.conf", s.Addr, master.Addr),
		}
	}
	return s.CheckPermissionsOn(master)
}

// CheckPermissionsOn is the part of [Server.CheckReplication] that can be fixed only on master.
func (s Server) CheckPermissionsOn(master Server) *Flaw {
	if s.login == nil {
		return nil
	}
	name := s.login.user()
	u, isKnown := master.users[name]
	if !isKnown || u.rejects(*s.login) != "" {
		return nil
	}
	if lacks := master.lacks(u, replication); lacks != "" {
		return &Flaw{fmt.Sprintf("the other servers cannot replicate from %s, because the user %q lacks %s there", master.Addr, name, lacks), grantIt}
	}
	return nil
}

// rejects describes why a replica could not authenticate as the user, or returns "".
func (u user) rejects(l login) string {
	needsPassword := !slices.Contains(u.flags, "nopass")
	switch {
	case u.flags == nil:
		return "does not exist"
	case !slices.Contains(u.flags, "on"):
		return "is disabled"
	case needsPassword && l.hash == "":
		return "needs a password, but masterauth is not set"
	case !needsPassword && l.hash != "" && l.name == "": // Redis rejects this form of AUTH.
		return "has no password, but masterauth is set"
	case len(u.hashes) > 0 && !slices.Contains(u.hashes, l.hash): // Without any, a module may check the password.
		return "has a password that differs from masterauth"
	}
	return ""
}

// CheckMonitoring returns a flaw if a Sentinel is not allowed to monitor the server, or else nil.
func (s Server) CheckMonitoring() *Flaw {
	for _, name := range s.sentinels {
		u, isKnown := s.users[name]
		if !isKnown || u.flags == nil {
			continue
		}
		lacks := s.lacks(u, monitoring)
		if !slices.ContainsFunc(u.selectors, selector.allowsHello) {
			lacks = strings.TrimSpace(lacks + " &" + HelloChannel)
		}
		if lacks != "" {
			return &Flaw{fmt.Sprintf("Sentinel cannot monitor %s, because the user %q lacks %s there", s.Addr, name, lacks), grantIt}
		}
	}
	return nil
}

// lacks returns the ACL rules that u needs in order to run commands, or "". It skips renamed commands,
// whose categories are unknown.
func (s Server) lacks(u user, commands []string) string {
	denied := filter(commands, func(command string) bool {
		return s.categories[command] != nil &&
			!slices.ContainsFunc(u.selectors, func(sel selector) bool { return allows(sel.commands, command, s.categories) })
	})
	if denied == nil {
		return ""
	}
	return "+" + strings.Join(denied, " +")
}

func (sel selector) allowsHello() bool {
	return slices.ContainsFunc(sel.channels, func(pattern string) bool {
		matches, err := path.Match(strings.TrimPrefix(pattern, "&"), HelloChannel)
		return matches || err != nil // Redis accepts patterns that path.Match does not.
	})
}

// CheckPriorities returns a flaw if there are replicas among servers and Sentinel may promote none, or else nil.
func CheckPriorities(servers []Server) *Flaw {
	mayBePromoted := func(s Server) bool { return !s.IsMaster() && !s.IsExcluded() }
	if !slices.ContainsFunc(servers, Server.IsExcluded) || slices.ContainsFunc(servers, mayBePromoted) {
		return nil
	}
	return &Flaw{"every replica has replica-priority 0, so Sentinel cannot promote any", "raise the priority of one with CONFIG SET, and update redis.conf"}
}
