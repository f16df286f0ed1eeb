package sentinel

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
)

// This file finds the flaws in a snapshot. It does no I/O.

// HelloChannel is the channel on which each Sentinel announces itself to its servers every 2 s.
const HelloChannel = "__sentinel__:hello"

// These are the commands that a failover depends on.
var (
	// Sentinel promotes a replica with one transaction and discards the replies, so it never reports a
	// command that was rejected. It learns the outcome from INFO.
	promotion   = []string{"multi", "slaveof", "config|rewrite", "client|kill", "exec", "info"}
	demotion    = []string{"multi", "replicaof", "client|pause", "exec"} // sent by redlock failover
	replication = []string{"psync", "replconf"}
	monitoring  = []string{"ping", "info", "subscribe", "publish"}
	locking     = []string{"evalsha"}
)

// A Flaw is a setting that gets in the way of a failover. Waiting does not fix it.
type Flaw struct {
	Check     string // the name under which doctor reports it
	Text, Why string
	Fix       advice.Do
	Effect    Effect
	Successor *Server // the server whose promotion would go wrong, if any
}

func (f *Flaw) Error() string { return f.Text + ": " + f.Fix.String() }

// Effect is what a flaw prevents as the group stands now.
type Effect int

// The effects, in ascending order of severity.
const (
	Warns         Effect = iota // nothing for certain
	Sidelines                   // the use of one replica
	BlocksPlanned               // redlock failover, but not Sentinel's own
	Blocks                      // any reliable failover
)

// Blocker returns the first flaw that has at least the given effect, or nil.
func (g Snapshot) Blocker(least Effect) error {
	for _, f := range g.Flaws() {
		if f.Effect >= least {
			return f
		}
	}
	return nil
}

// Obstacle returns a flaw that keeps the group from ever having that many usable replicas, or nil.
func (g Snapshot) Obstacle(replicas int) error {
	var obstacle error
	usable := len(g.Servers) - 1
	for _, f := range g.Flaws() {
		if f.Effect == Blocks && f.Successor == nil {
			return f
		}
		if f.Effect == Sidelines {
			obstacle = f
			usable--
		}
	}

	if usable >= replicas {
		return nil
	}
	return obstacle
}

// Flaws returns all flaws of the group.
func (g Snapshot) Flaws() []*Flaw {
	l := flawList{Snapshot: g}
	l.add(g.checkPriorities(), "sentinel", Blocks, noFailover)

	for i, s := range g.Servers {
		if i == 0 {
			l.addOfMaster(s)
			l.addOfRoleChange(s)
		} else {
			l.addOfReplica(s)
			l.addOfRoleChange(s)
			l.addOfFollowers(s)
		}
	}
	return l.flaws
}

// These are the consequences that several flaws share.
const (
	noFailover        = "the Sentinels may be unable to replace a master that fails"
	noPlannedFailover = "redlock failover refuses to replace the master"
	noLocks           = "locking stops if this server is promoted, because Redis replicates neither users nor settings"
)

// flawList collects the flaws of a snapshot.
type flawList struct {
	Snapshot
	flaws []*Flaw
}

// add lists f, unless it is nil. While the group has no master, every flaw only warns.
func (l *flawList) add(f *Flaw, check string, effect Effect, why string) {
	if f == nil {
		return
	}

	f.Check = check
	f.Why = why
	if l.Servers[0].isMaster() {
		f.Effect = effect
	}
	l.flaws = append(l.flaws, f)
}

// when returns e if a flaw applies to the servers' current roles, and otherwise Warns.
func (e Effect) when(applies bool) Effect {
	if applies {
		return e
	}
	return Warns
}

// addOfMaster lists what keeps the Sentinels from monitoring the master.
func (l *flawList) addOfMaster(s *Server) {
	isCutOff := slices.ContainsFunc(l.Views, func(v View) bool { return !v.Master.Reachable() })
	l.add(s.checkMonitoring(), "sentinel", Blocks.when(isCutOff), noFailover)
	l.add(s.checkSentinelPasswords(l.Views), "sentinel", Blocks, noFailover)
}

// addOfReplica lists what keeps s from working as a replica, or from serving the master's clients.
func (l *flawList) addOfReplica(s *Server) {
	master := l.Servers[0]
	l.add(cmp.Or(s.checkMonitoring(), s.checkSentinelLogin(master)), "sentinel", Sidelines.when(s.Connected), noFailover)
	l.add(s.checkReplication(master), "replication", Sidelines.when(!s.Connected),
		"a replica that is rejected cannot confirm writes, and waiting does not help")
	l.add(s.checkCopy(), "replication", BlocksPlanned.when(s.Connected), noPlannedFailover)

	if !s.isExcluded() {
		l.add(s.checkClients(master), "promotion", Blocks.when(l.isPreferred(s)), noLocks)
		l.add(l.checkLimits(s), "promotion", Blocks.when(l.isPreferred(s)), noLocks)
	}
}

// addOfRoleChange lists what keeps s from being promoted or demoted.
func (l *flawList) addOfRoleChange(s *Server) {
	l.add(s.checkPromotion(), "promotion", Blocks.when(l.isPreferred(s)),
		"Sentinel ignores the server's errors, so it cannot replace a failed master with this server and does not say why")
	l.add(s.checkRenamed(), "promotion", Warns,
		"without one, a promotion fails silently; Sentinel does not reveal which names it knows, so this warning remains even if sentinel.conf is correct")

	l.add(s.checkDemotion(), "promotion", BlocksPlanned.when(s.Connected), noPlannedFailover)
	l.add(s.checkStaleData(), "promotion", BlocksPlanned.when(s == l.Servers[0]),
		"redlock failover refuses to replace this server when it is the master")
}

// addOfFollowers lists what would keep the other servers from replicating from s after its promotion.
func (l *flawList) addOfFollowers(s *Server) {
	if s.isExcluded() {
		return
	}

	for _, other := range l.Servers {
		if other == s || !other.Connected {
			continue
		}
		if f := other.checkReplication(s); f != nil {
			f.Successor = s
			l.add(f, "replication", Blocks.when(l.isPreferred(s)),
				"if "+s.Addr+" is promoted, it loses this replica, so even a planned failover can interrupt locking")
		}
	}
}

func (s *Server) isMaster() bool { return s.Info["role"] == "master" }

// isExcluded reports whether the server is a replica with priority 0, which Sentinel never promotes.
func (s *Server) isExcluded() bool { return s.Info["slave_priority"] == "0" }

// isPreferred reports whether Sentinel may choose replica, judging by the replicas' current priorities. It
// breaks a tie by the offsets that it last saw, which cannot be predicted.
func (g Snapshot) isPreferred(replica *Server) bool {
	priority := func(s *Server) int64 { return s.Info.Number("slave_priority") }
	outranks := func(s *Server) bool { return s.Connected && 0 < priority(s) && priority(s) < priority(replica) }
	return replica.Connected && priority(replica) > 0 && !slices.ContainsFunc(g.Servers, outranks)
}

// checkPriorities returns a flaw if Sentinel may promote no replica, not even one that is down and may return.
func (g Snapshot) checkPriorities() *Flaw {
	for _, v := range g.Views {
		for _, r := range v.Replicas {
			if !r.Reachable() && g.Find(r["runid"]) == nil && r["slave-priority"] != "0" {
				return nil
			}
		}
	}

	if len(g.Servers) < 2 || slices.ContainsFunc(g.Servers[1:], func(s *Server) bool { return !s.isExcluded() }) {
		return nil
	}
	return &Flaw{Text: "every replica has replica-priority 0, so Sentinel cannot promote any", Fix: advice.RaisePriority}
}

// checkMonitoring returns a flaw if a Sentinel is not allowed to monitor the server.
func (s *Server) checkMonitoring() *Flaw {
	for _, name := range s.sentinels {
		u := s.users[name]
		lacks := s.lacks(u, monitoring...)
		if !slices.ContainsFunc(u.selectors, selector.allowsHello) {
			lacks = strings.TrimSpace(lacks + " &" + HelloChannel)
		}
		if u.flags != nil && lacks != "" {
			return &Flaw{Text: fmt.Sprintf("Sentinel cannot monitor %s, because the user %q lacks %s there", s.Addr, name, lacks), Fix: advice.Grant}
		}
	}
	return nil
}

// checkSentinelPasswords returns a flaw if a master keeps answering a Sentinel's PING with errors. A busy
// master does that too, but has let the Sentinel name its connection, which requires authentication.
func (s *Server) checkSentinelPasswords(views []View) *Flaw {
	hasUnnamed := len(s.clients) > 0 && len(s.sentinels) < len(views)
	for _, v := range views {
		if hasUnnamed && v.Master.Addr() == s.Addr && answersWithErrors(v.Master) {
			return &Flaw{Text: fmt.Sprintf("the master %s rejects the Sentinel at %s", s.Addr, v.Addr), Fix: advice.CheckSentinelAuth}
		}
	}
	return nil
}

// checkSentinelLogin returns a flaw if a replica rejects the user that the Sentinels have on its master.
func (s *Server) checkSentinelLogin(master *Server) *Flaw {
	for _, name := range master.sentinels {
		u, isKnown := s.users[name]
		if why := u.rejectsClientsOf(master.users[name]); isKnown && why != "" && len(s.sentinels) == 0 {
			return &Flaw{Text: fmt.Sprintf("Sentinel cannot monitor %s, where the user %q %s", s.Addr, name, why), Fix: advice.CopyUser}
		}
	}
	return nil
}

// checkClients returns a flaw if a replica would reject one of the master's clients that may lock.
func (s *Server) checkClients(master *Server) *Flaw {
	if redis.IsAuthError(s.Err) && master.Info != nil {
		return &Flaw{Text: s.Addr + " rejects this command's credentials, although the master accepts them", Fix: advice.CopyUser}
	}

	for _, name := range master.clients {
		u, isKnown := s.users[name]
		why := u.rejectsClientsOf(master.users[name])
		if why == "" && !s.mayLock(u) {
			why = "may not run scripts on the library's keys"
		}
		if isKnown && why != "" && master.mayLock(master.users[name]) {
			return &Flaw{
				Text:      fmt.Sprintf("the master's clients could not lock on %s, where the user %q %s", s.Addr, name, why),
				Fix:       advice.CopyUser,
				Successor: s,
			}
		}
	}
	return nil
}

// checkLimits returns a flaw if a replica has a limit that applies only to masters, and that would keep it
// from granting locks. A limit that the master has too does not count, because a failover changes nothing then.
func (g Snapshot) checkLimits(s *Server) *Flaw {
	master := g.Servers[0]
	replicas := len(g.Servers) - 1
	for _, v := range g.Views { // They also know the replicas that are down.
		replicas = max(replicas, len(v.Replicas))
	}

	limit := s.Info.Number("maxmemory")
	masterLimit := master.Info.Number("maxmemory")
	used := s.Info.Number("used_memory") - s.Info.Number("mem_not_counted_for_evict")
	isFull := 0 < limit && limit < used
	isSmaller := masterLimit == 0 || limit < masterLimit

	var setting string
	switch {
	case master.Info == nil:
		return nil
	case s.evictsAnyKey() && !master.evictsAnyKey():
		setting = "maxmemory-policy"
	case isFull && isSmaller:
		setting = "maxmemory"
	case s.minReplicas() > max(int64(replicas), master.minReplicas()):
		setting = "min-replicas-to-write"
	default:
		return nil
	}
	return &Flaw{
		Text:      fmt.Sprintf("%s could not grant locks as a master, because of its %s setting", s.Addr, setting),
		Fix:       advice.CopyLimits,
		Successor: s,
	}
}

func (s *Server) evictsAnyKey() bool {
	return s.Info.Number("maxmemory") > 0 && strings.HasPrefix(s.Info["maxmemory_policy"], "allkeys-")
}

// minReplicas returns how many replicas the server needs to accept writes as a master.
func (s *Server) minReplicas() int64 {
	if s.Config["min-replicas-max-lag"] == "0" {
		return 0
	}
	return Info(s.Config).Number("min-replicas-to-write")
}

// checkPromotion returns a flaw if a Sentinel is not allowed to promote the server.
func (s *Server) checkPromotion() *Flaw {
	for _, name := range s.sentinels {
		u := s.users[name]
		needed := promotion
		if s.lacks(u, "multi") != "" { // There is no transaction then, and SLAVEOF takes effect on its own.
			needed = []string{"slaveof", "info"}
		}
		if lacks := s.lacks(u, needed...); u.flags != nil && lacks != "" {
			return &Flaw{
				Text:      fmt.Sprintf("Sentinel cannot promote %s, because the user %q lacks %s there", s.Addr, name, lacks),
				Fix:       advice.Grant,
				Successor: s,
			}
		}
	}
	return nil
}

// checkRenamed returns a flaw if the server is missing a command of the promotion. That may still work, even
// if the command is disabled: Sentinel can be told to send PING for CONFIG, or REPLICAOF for SLAVEOF.
func (s *Server) checkRenamed() *Flaw {
	if missing := s.missing(promotion[1:]); missing != "" {
		return &Flaw{
			Text: fmt.Sprintf("%s has renamed or disabled %s, so Sentinel can promote it only with a substitute", s.Addr, missing),
			Fix:  advice.CheckRenamed,
		}
	}
	return nil
}

// checkDemotion returns a flaw if the server is missing a command that redlock failover sends.
func (s *Server) checkDemotion() *Flaw {
	if missing := s.missing(demotion); missing != "" {
		return &Flaw{Text: fmt.Sprintf("redlock failover needs %s, which %s has renamed or disabled", missing, s.Addr), Fix: advice.RestoreCommands}
	}
	return nil
}

// missing lists the commands that the server does not know by their usual names.
func (s *Server) missing(commands []string) string {
	var names []string
	for _, command := range commands {
		if s.categories != nil && s.categories[parent(command)] == nil {
			names = append(names, strings.ToUpper(parent(command)))
		}
	}
	return strings.Join(names, " and ")
}

// checkStaleData returns a flaw if a demotion would force a full sync. Redis 6.2 disconnects its replicas when
// it is demoted. If it then rejects their PSYNC with MASTERDOWN, they discard their replication state.
func (s *Server) checkStaleData() *Flaw {
	if strings.HasPrefix(s.Info["redis_version"], "6.") && s.Config["replica-serve-stale-data"] == "no" {
		return &Flaw{
			Text: s.Addr + " runs Redis 6.2 with replica-serve-stale-data no, so demoting it would force a full sync of its replicas",
			Fix:  advice.ServeStaleData,
		}
	}
	return nil
}

// checkCopy returns a flaw if a replica's data may differ from its master's. Normally only masters evict, and
// a replica's counter dates from when it was a master.
func (s *Server) checkCopy() *Flaw {
	switch {
	case s.Info["slave_read_only"] == "0":
		return &Flaw{Text: s.Addr + " is a writable replica, so its data may differ from the master's", Fix: advice.MakeReadOnly}
	case s.Info.Number("evicted_keys") > 0 && s.Config["replica-ignore-maxmemory"] == "no":
		return &Flaw{Text: "the replica " + s.Addr + " evicts keys, so it may be missing locks", Fix: advice.ResyncReplica}
	}
	return nil
}

// checkReplication returns a flaw if master would reject the server as its replica. A link that is up proves
// nothing, because the server may have connected with other credentials or to another master.
func (s *Server) checkReplication(master *Server) *Flaw {
	byCertificate := cmp.Or(master.Config["tls-auth-clients-user"], "off") != "off"
	if s.login == nil || byCertificate && s.login.hash == "" {
		return nil
	}

	name := s.login.user()
	u, isKnown := master.users[name]
	why := u.rejects(*s.login)
	lacks := master.lacks(u, replication...)
	switch {
	case isKnown && why != "":
		return &Flaw{
			Text: fmt.Sprintf("%s cannot replicate from %s, where the user %q %s", s.Addr, master.Addr, name, why),
			Fix:  advice.FixReplicaLogin.With(s.Addr, master.Addr),
		}
	case isKnown && lacks != "":
		return &Flaw{
			Text: fmt.Sprintf("the other servers cannot replicate from %s, because the user %q lacks %s there", master.Addr, name, lacks),
			Fix:  advice.Grant,
		}
	}
	return nil
}

// IsUnlinked reports whether s is a replica that is neither in sync nor syncing, and no flaw explains why.
func (g Snapshot) IsUnlinked(s *Server) bool {
	isDown := s.Info["master_link_status"] == "down" && s.Info["master_sync_in_progress"] == "0"
	return isDown && g.Servers[0].isMaster() && s.checkReplication(g.Servers[0]) == nil
}

// CheckStranded returns an error if restarting an unlinked server is not the remedy. It is for an ordinary
// replica with a wrong password, because that is how an operator rolls back its configuration. It is not for
// a replaced master, whose failover is incomplete, or if a permission is missing on the master.
func (g Snapshot) CheckStranded(s *Server) error {
	hadReplicas := s.Info["sync_full"] != "0" || s.Info["sync_partial_ok"] != "0"
	isReplaced := hadReplicas && s.Info["master_link_down_since_seconds"] == "-1"
	switch flaw := s.checkReplication(g.Servers[0]); {
	case flaw != nil && (isReplaced || flaw.Fix == advice.Grant):
		return flaw
	case isReplaced:
		return fmt.Errorf("the server has not synced from its successor %s, which has too few replicas to grant locks: if this persists, run redlock doctor",
			g.Servers[0].Addr)
	}
	return nil
}
