package sentinel

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
)

// This file evaluates a survey. It does no I/O.

// ErrStuck is wrapped by the error that reports a stuck Sentinel. See [View.IsStuck].
var ErrStuck = errors.New("is stuck in a failover to a server that is down")

// Majority returns the size of a majority, based on the largest number of Sentinels that any of them knows.
func (s Survey) Majority() int {
	count := len(s.Views)
	for _, v := range s.Views {
		count = max(count, 1+len(v.Peers))
	}
	return count/2 + 1
}

// CheckMajority returns an error unless a majority of the Sentinels responded.
func (s Survey) CheckMajority() error {
	if len(s.Views) >= s.Majority() {
		return nil
	} else if len(s.Views) == 0 {
		return s.Silent[0].Err
	}
	err := fmt.Errorf("too few Sentinels responded (%d, but a majority is %d): %s", len(s.Views), s.Majority(), s.Views[0].missingAdvice())
	if len(s.Silent) > 0 {
		err = fmt.Errorf("%w; %w", err, s.Silent[0].Err)
	}
	return err
}

// CheckSettled returns an error unless the Sentinels agree on the master and none of them would
// disturb a failover.
//
// A Sentinel demotes a replica that reports itself as a master, unless the role changed within the
// last 8 s. That grace period is what lets another Sentinel's failover through. But Sentinels read
// roles only every 10 s. One that last saw a former master as a master sees no change when that
// server is promoted again, and undoes the promotion at once.
func (s Survey) CheckSettled() error {
	if i := slices.IndexFunc(s.Views, View.IsStuck); i >= 0 {
		v := s.Views[i]
		return fmt.Errorf("the Sentinel at %s %w: keep that server down until the other Sentinels report %s as the master again, "+
			"then run SENTINEL RESET %s on the stuck Sentinel; if they report a different master, no action is needed",
			v.Addr, ErrStuck, v.Master.Addr(), v.Master["name"])
	}
	for _, v := range s.Views {
		switch first := s.Views[0]; {
		case v.Master.Has("failover_in_progress"):
			return fmt.Errorf("the Sentinel at %s has a failover in progress", v.Addr)
		case v.Master.Addr() != first.Master.Addr():
			return fmt.Errorf("the Sentinel at %s reports %s as the master, but the one at %s reports %s",
				first.Addr, first.Master.Addr(), v.Addr, v.Master.Addr())
		case !v.Master.Reachable():
			return fmt.Errorf("the Sentinel at %s cannot reach the master %s: if this persists although the master is running, %s",
				v.Addr, v.Master.Addr(), advice.CheckSentinelAuth)
		}
		for _, replica := range v.Replicas {
			if replica["role-reported"] == "master" && isAlive(replica) {
				return fmt.Errorf("the Sentinel at %s has not yet noticed that %s is a replica", v.Addr, replica.Addr())
			}
		}
	}
	return nil
}

// Disputes reports whether a Sentinel considers a server other than addr the master. A failover's leader
// does not count, because it reports the old master until it has reconfigured all replicas.
func (s Survey) Disputes(addr string) bool {
	return slices.ContainsFunc(s.Views, func(v View) bool { return !v.Master.Has("failover_in_progress") && v.Master.Addr() != addr })
}

// CheckElection returns an error unless every Sentinel could win an election and then promote a
// replica. If a Sentinel is already down, the election must still be possible after losing spare more.
func (s Survey) CheckElection(spare int) error {
	for _, v := range s.Views {
		if v.Tilted {
			return fmt.Errorf("the Sentinel at %s is in TILT mode, which lasts for 30s after a stall or a clock change", v.Addr)
		}
		if err := s.checkVotes(v, spare); err != nil {
			return err
		}
		if len(v.Candidates()) == 0 {
			return fmt.Errorf("the Sentinel at %s has no replica that it can promote", v.Addr)
		}
	}
	return nil
}

// checkVotes returns an error unless v can reach enough peers for an election. It is stricter than
// SENTINEL CKQUORUM, which counts a disconnected peer until down-after-milliseconds have passed.
func (s Survey) checkVotes(v View, spare int) error {
	if v.Peers == nil && v.Denied != nil { // The votes are unknown.
		return nil
	}
	quorum, _ := strconv.Atoi(v.Master["quorum"])
	known := 1 + len(v.Peers)
	need := max(quorum, known/2+1)
	winsWithout := func(peers []Instance) bool {
		if len(peers) == 0 {
			return known >= need
		}
		return known-len(peers)-spare >= need
	}
	missing := slices.DeleteFunc(slices.Clone(v.Peers), Instance.Responsive)
	if winsWithout(missing) {
		return nil
	}
	running := slices.DeleteFunc(slices.Clone(missing), func(peer Instance) bool { return !s.has(peer["runid"]) })
	rejecting := slices.DeleteFunc(slices.Clone(running), func(peer Instance) bool { return !answersWithErrors(peer) })
	if len(rejecting) > 0 && !winsWithout(rejecting) {
		return &Flaw{
			Text: fmt.Sprintf("the Sentinel at %s rejects the Sentinel at %s", rejecting[0].Addr(), v.Addr),
			Fix:  advice.FixSentinelLogin,
		}
	}

	usable, problem, fix := known-len(missing), fmt.Sprint("but an election needs ", need), v.missingAdvice()
	if usable >= need {
		problem = "which leaves none to spare for an election"
	}
	if i := slices.IndexFunc(running, func(peer Instance) bool { return !answersWithErrors(peer) }); i >= 0 {
		fix = fmt.Sprintf("the one at %s is running, so wait for them to reconnect; if this persists, check the network between them", running[i].Addr())
	} else if known < len(s.Views) {
		fix = "wait for it to discover the others; if this persists, " + advice.CheckSentinelAuth.String()
	}
	return fmt.Errorf("the Sentinel at %s can reach %d of the %d Sentinels it knows, %s: %s", v.Addr, usable, known, problem, fix)
}

// CheckRecovered returns an error unless the Sentinels could replace the master on their own. After SENTINEL
// RESET, a Sentinel knows no peers for up to 2 s, and no replicas for up to 10 s.
func (s Survey) CheckRecovered() error {
	for _, v := range s.Views {
		if 1+len(v.Peers) < len(s.Views) {
			return fmt.Errorf("the Sentinel at %s has not rediscovered the other Sentinels", v.Addr)
		}
	}
	return s.CheckElection(0)
}

func (v View) missingAdvice() string {
	return fmt.Sprintf("start the missing Sentinels; if they were removed permanently, "+
		"start replacements until there are at least three, and more than the quorum, then run SENTINEL RESET %s on each Sentinel, 30s apart", v.Master["name"])
}

// IsStuck reports whether the Sentinel is leading a failover whose new master has died. Sentinel never
// times out such a failover, and misses the next one if that leads back to the old master.
func (v View) IsStuck() bool {
	return slices.ContainsFunc(v.Replicas, func(r Instance) bool { return r.Has("promoted") && r.Has("s_down") })
}

// NeedsReset reports whether v is stuck and another Sentinel has since failed back to the old master.
// If the dead server returned now, v would make the current master its replica. Resetting v any earlier
// would leave it reporting the old master for the epoch in which the others report the new one.
func (s Survey) NeedsReset(v View) bool {
	return v.IsStuck() && slices.ContainsFunc(s.Views, func(other View) bool {
		return !other.Master.Has("failover_in_progress") && other.Master.Addr() == v.Master.Addr() &&
			other.Master["config-epoch"] == v.Master["config-epoch"]
	})
}

// Candidates returns the replicas that the Sentinel is able to promote. The rules are those of
// sentinelSelectSlave in Redis, for a master that is up.
func (v View) Candidates() []Instance {
	return slices.DeleteFunc(slices.Clone(v.Replicas), func(r Instance) bool {
		isStale := r.Time("info-refresh") > 30*time.Second || r.Time("master-link-down-time") > 10*v.Master.DownAfter()
		return !r.Reachable() || !isAlive(r) || isStale || r["slave-priority"] == "0" || r["runid"] == ""
	})
}

// Favorites returns the candidates that the Sentinel would choose from: those with the lowest priority.
func (v View) Favorites() []Instance {
	priority := func(r Instance) int {
		n, _ := strconv.Atoi(r["slave-priority"]) // Sentinel always reports a number.
		return n
	}
	candidates := v.Candidates()
	return slices.DeleteFunc(slices.Clone(candidates), func(r Instance) bool {
		return slices.ContainsFunc(candidates, func(other Instance) bool { return priority(other) < priority(r) })
	})
}

// isAlive reports whether an instance has responded in the last 5 s, which Sentinel requires of a replica
// before promoting it. The flags alone are not enough: s_down takes 30 s by default, and disconnected
// is cleared during every connection attempt.
func isAlive(i Instance) bool {
	return !i.Has("s_down") && i.Time("last-ok-ping-reply") <= 5*time.Second
}

// answersWithErrors reports whether an instance has been answering the Sentinel's PING, but only with errors.
func answersWithErrors(i Instance) bool {
	const fewPings = 3 * time.Second
	sinceReply, sinceOK := i.Time("last-ping-reply"), i.Time("last-ok-ping-reply")
	return sinceReply < fewPings && sinceOK-sinceReply > fewPings
}
