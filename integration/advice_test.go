package main

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// adviceRow provokes one of doctor's findings, and does what it says.
type adviceRow struct {
	name string
	// The finding's text and advice must contain all of says and reports.
	says    []advice.Do
	reports string
	// procedure is the heading of the procedure that the advice names and the row follows, if any.
	procedure string

	setUp   func(*site) // starts the servers; the default is three masters in Fenced mode
	provoke func(*site) // optional
	follow  func(s *site, advice string)

	remains     bool // the finding describes the deployment, so following it does not remove it
	emptiesNode bool // a node loses its data, so rivals pause until its keys are repaired; see clients.truce
	slow        bool // the row waits out restart waits, or starts many servers
}

func says(all ...advice.Do) []advice.Do { return all }

var adviceRows = slices.Concat(clientAdvice, tlsAdvice, movingAdvice, serverAdvice, replicaAdvice, sentinelAdvice, clusterAdvice, mixupAdvice)

// Whoever follows doctor's advice while clients are running gets rid of the finding, and harms neither a
// holder, a ticket or a finished job, nor the data of an application that shares a server.
func TestAdvice(t *testing.T) {
	// These tests start many servers, so they do not run in parallel with others.
	for _, row := range adviceRows {
		t.Run(row.name, func(t *testing.T) {
			if row.slow {
				testutil.Slow(t)
			}
			t.Parallel()
			s := newSite(t)
			s.maxTTL = redlock.DefaultTTL // A lease must outlast the restart of a server on a busy machine.
			if row.setUp == nil {
				row.setUp = fencedMasters(3)
			}
			row.setUp(s)
			s.startBystanders()

			row.run(s)
			s.await("doctor to pass", func() error { return s.succeeds("redlock doctor") })
			s.wantBystandersUnharmed()
			s.judge()
		})
	}
}

// run provokes the finding, follows its advice, and waits until it has disappeared.
func (row adviceRow) run(s *site) {
	if row.emptiesNode {
		s.clients.truce.Lock()
		defer s.clients.truce.Unlock()
	}

	if row.provoke != nil {
		row.provoke(s)
	}
	var found string
	s.await("the finding", func() (err error) {
		found, err = row.find(s)
		return err
	})
	s.logf("doctor says: %s", found)

	row.follow(s, found)
	isAsAdvised := slices.Contains(named(found), row.procedure) && slices.Contains(s.followed, row.procedure)
	if row.procedure != "" && !isAsAdvised {
		s.t.Errorf("the advice names %q and the test has followed %q, want %q in both", named(found), s.followed, row.procedure)
	}

	if row.remains {
		return
	}
	s.await("the finding to disappear", func() error {
		if again, err := row.find(s); err == nil {
			return fmt.Errorf("doctor still says: %s", again)
		}
		return nil
	})
}

// All advice that changes something has a row, which follows a procedure if the advice names one.
func TestAdviceIsCovered(t *testing.T) {
	t.Parallel()
	for _, do := range advice.Changes {
		follows := func(row adviceRow) bool {
			procedures := named(do.String())
			return slices.Contains(row.says, do) && (procedures == nil || slices.Contains(procedures, row.procedure))
		}
		if !slices.ContainsFunc(adviceRows, follows) {
			t.Errorf("no row of TestAdvice follows: %v", do)
		}
	}
}

var procedureName = regexp.MustCompile(`"([^"]+)" in the manual`)

// named returns the procedures that a piece of advice names.
func named(advice string) (procedures []string) {
	for _, match := range procedureName.FindAllStringSubmatch(advice, -1) {
		procedures = append(procedures, match[1])
	}
	return procedures
}

var formatVerb = regexp.MustCompile(`%(\\\[\d\\\])?v`) // as quoted by regexp.QuoteMeta

// find runs doctor, and returns the text and the advice of the row's finding.
func (row adviceRow) find(s *site) (string, error) {
	found := s.findings("")
	for _, f := range found {
		text := f.Text + ": " + f.Do
		isMissing := func(do advice.Do) bool {
			return !regexp.MustCompile(formatVerb.ReplaceAllString(regexp.QuoteMeta(do.String()), ".+")).MatchString(text)
		}
		if strings.Contains(text, row.reports) && !slices.ContainsFunc(row.says, isMissing) {
			return text, nil
		}
	}
	return "", fmt.Errorf("doctor says %+v", found)
}

// quote returns the first part of the advice that matches pattern, so that a row types what it was told.
func (s *site) quote(advice, pattern string) string {
	s.t.Helper()
	found := regexp.MustCompile(pattern).FindString(advice)
	if found == "" {
		s.t.Fatalf("the advice does not contain %s: %s", pattern, advice)
	}
	return found
}

// fencedMasters returns the setup for independent masters as in the manual.
func fencedMasters(count int) func(*site) {
	return func(s *site) { s.setUp(count) }
}

// plainMasters is like fencedMasters, for clients in Plain mode.
func plainMasters(count int) func(*site) {
	return func(s *site) {
		s.nodes = s.machines[:count]
		startEmpty(s.nodes...)
		s.usePlain()
	}
}

func (s *site) usePlain() {
	s.config.Mode = redlock.Plain
	s.flags = "--plain"
}

// The application's data, and the key of the holder.
const (
	appKey    = "carts/1"
	appValue  = "paid"
	holderKey = "orders/holder"
)

// bystanders are what an operator must not harm, besides the site's clients and their long-lived keys.
type bystanders struct {
	locker *redlock.Locker // the holder's
	holder *redlock.Lease
	app    redis.UniversalClient
}

// startBystanders stores an application's key, and starts the clients, a holder, a ticket and a finished job.
// Among independent masters, the application uses the last.
func (s *site) startBystanders() {
	s.t.Helper()
	b := &s.bystanders
	switch {
	case b.app != nil:
	case s.grouped != nil:
		b.app = s.otherProgram()
	default:
		s.shared = s.nodes[len(s.nodes)-1]
		b.app = s.shared.client()
	}
	s.t.Cleanup(func() { _ = b.app.Close() })
	testutil.Must(s.t, b.app.Set(s.t.Context(), appKey, appValue, 0).Err())

	s.restartClients()
	s.startHolders()
}

// startHolders starts a holder, and leaves a ticket and a finished job.
func (s *site) startHolders() {
	s.t.Helper()
	s.bystanders.locker = dial(s.t, s.urls(), s.config)
	s.bystanders.holder = lock(s.t, s.bystanders.locker, holderKey)
	s.leaveKeys()
}

// wantBystandersUnharmed checks that a rival with the shell's current settings gets a free key, but none
// that is held, and that nothing has been lost.
func (s *site) wantBystandersUnharmed() {
	s.t.Helper()
	b := s.bystanders
	s.exits(0, "redlock run --wait 1m orders/free -- true")
	for _, key := range append(s.keptKeys(), holderKey) {
		s.exits(75, "redlock run --no-wait "+key+" -- true")
	}

	s.wantLocks()
	s.wantHeld([]*redlock.Lease{b.holder})
	if s.config.Mode != redlock.Plain {
		s.useTicket()
	}
	if got, err := b.app.Get(s.t.Context(), appKey).Result(); got != appValue {
		s.t.Errorf("the application's key contains %q, %v, want %q", got, err, appValue)
	}
}

// reconfigure follows the procedure that applies commands to running servers.
func (s *site) reconfigure(servers []*machine, commands ...string) {
	s.t.Helper()
	s.follow(reconfigure,
		func(st *step) {
			for _, m := range servers {
				for _, command := range commands {
					st.run("NODE", m.cli(), "CONFIG SET maxmemory 100mb", command, "ACL SETUSER locks +info", "PING")
				}
			}
		},
		func(*step) {
			for _, command := range commands {
				if setting, ok := strings.CutPrefix(command, "CONFIG SET "); ok {
					s.conf += setting + "\n"
				}
			}
			for _, m := range servers {
				m.must("CONFIG", "REWRITE") // for the servers that keep a file of their own
			}
		},
		func(st *step) {
			st.typed = true
			s.await("doctor to pass", func() error { return s.succeeds(st.commands) })
		},
	)
}

// setAsAdvised runs the advice's CONFIG SET command on servers.
func (s *site) setAsAdvised(advice string, servers ...*machine) {
	s.t.Helper()
	s.reconfigure(servers, s.quote(advice, `CONFIG SET [\w-]+ \w+`))
}

// switchClients follows the procedure that restarts all clients after change has given them other addresses or
// another mode. The procedure waits for the longest key, so a job of a few seconds stands in for the hour-long
// keys, which are replaced afterward.
func (s *site) switchClients(change func()) {
	s.t.Helper()
	const longest = 5 * time.Second
	var jobEnds time.Time
	s.follow(switchClients,
		func(*step) {
			jobEnds = time.Now().Add(longest)
			s.try(fmt.Sprintf("redlock run --no-wait --ttl 3s --at-least %v orders/last-job -- true", longest)) // fails if the nodes are unfit
			s.stopClients()
			_ = s.bystanders.holder.Unlock(context.Background())
			_ = s.bystanders.locker.Close() // Even an idle locker would set up its old nodes again.
			s.giveUp(s.keptKeys()...)
		},
		func(st *step) {
			factor, err := strconv.ParseFloat(strings.TrimSuffix(s.quote(st.text, `[\d.]+ times`), " times"), 64)
			testutil.Must(s.t, err)
			time.Sleep(time.Duration(factor * float64(longest)))
		},
		func(*step) {
			change()
			if s.succeeds("redlock run --no-wait orders/last-job -- true") == nil && time.Now().Before(jobEnds) {
				s.t.Error("the last job of the old clients ran again too early")
			}
			s.restartClients()
			s.startHolders()
		},
	)
}

// These are the procedures that several rows follow.
const (
	reconfigure    = "Reconfigure a running server"
	switchClients  = "Switch all clients at once"
	changeReplicas = "Change the number of replicas"
)
