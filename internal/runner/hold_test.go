package runner

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

const ms = time.Millisecond

// A command whose lease is not renewed is asked to terminate and then killed, both while the lease is
// still valid.
func TestCountdown(t *testing.T) {
	type look struct {
		at, left time.Duration
		want     string // the signal that is due
		wait     time.Duration
	}
	for name, c := range map[string]struct {
		spec  Spec
		looks []look
	}{
		"not extended": {Spec{Signal: syscall.SIGTERM}, []look{
			{0, 900 * ms, "", 600 * ms}, {599 * ms, 301 * ms, "", 1 * ms}, {600 * ms, 300 * ms, "terminated", 0},
			{601 * ms, 299 * ms, "", 199 * ms}, {800 * ms, 100 * ms, "killed", 0}, {801 * ms, 99 * ms, "", time.Hour},
		}},
		"extended in time": {Spec{Signal: syscall.SIGTERM}, []look{
			{500 * ms, 301 * ms, "", 1 * ms}, {501 * ms, 900 * ms, "", 600 * ms},
		}},
		"extended after the first signal": {Spec{Signal: syscall.SIGTERM}, []look{
			{0, 300 * ms, "terminated", 0}, {10 * ms, 900 * ms, "", 190 * ms}, {200 * ms, 700 * ms, "killed", 0},
		}},
		"lost at once": {Spec{Signal: syscall.SIGTERM}, []look{
			{0, 900 * ms, "", 600 * ms}, {1 * ms, 0, "terminated", 0}, {1 * ms, 0, "killed", 0},
		}},
		"longer grace": {Spec{Signal: syscall.SIGINT, KillAfter: 250 * ms}, []look{
			{0, 351 * ms, "", 1 * ms}, {1 * ms, 350 * ms, "interrupt", 0}, {251 * ms, 100 * ms, "killed", 0},
		}},
		"only a signal": {Spec{Signal: syscall.SIGTERM, KillAfter: -1}, []look{
			{0, 300 * ms, "terminated", 0}, {1 * ms, 0, "", time.Hour},
		}},
		"only a message": {Spec{}, []look{{0, 1 * ms, "", 1 * ms}, {1 * ms, 0, "signal 0", 0}, {2 * ms, 0, "", time.Hour}}},
	} {
		t.Run(name, func(t *testing.T) {
			steps, err := newSteps(c.spec, redlock.Config{TTL: time.Second})
			if err != nil {
				t.Fatal(err)
			}
			plan, start := countdown{steps: steps}, machineNow()
			for _, l := range c.looks {
				due, wait := plan.next(start.add(l.at), l.left)
				got := ""
				if due != nil {
					got = due.signal.String()
				}
				if got != l.want || wait != l.wait {
					t.Errorf("at %v with %v left: got %q and %v, want %q and %v", l.at, l.left, got, wait, l.want, l.wait)
				}
			}
		})
	}
}

// Timings that leave no room to renew the lease or terminate the command are rejected.
func TestNewStepsRefuses(t *testing.T) {
	for want, c := range map[string]struct {
		grace time.Duration
		cfg   redlock.Config
	}{
		"a TTL of 499ms is too short":        {0, redlock.Config{TTL: 499 * ms}},
		"use at most 3.25s, or a longer TTL": {3251 * ms, redlock.Config{TTL: 10 * time.Second}},
		"use more than 300ms":                {0, redlock.Config{TTL: time.Second, MaxHold: 300 * ms}},
	} {
		_, err := newSteps(Spec{Signal: syscall.SIGTERM, KillAfter: c.grace}, c.cfg)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

// If more time has passed than a process slept, the message names the cause: a suspended machine, a
// stopped process, or a clock step.
func TestUnseen(t *testing.T) {
	const hour, none = time.Hour, 250 * ms // none is just the time that it slept
	for want, c := range map[string]struct{ ran, boot, wall, left time.Duration }{
		"":                                      {1200 * ms, 1200 * ms, 1250 * ms, 6 * time.Second},
		"this machine was suspended for 1h0m0s": {none, none + hour, none + hour, 0},
		"this machine's clock jumped forward by 1h0m0s (it was adjusted, or the machine was paused)": {none, none, none + hour, 0},
		"redlock was stopped for 20s":                                          {none + 20*time.Second, none + 20*time.Second, none + 20*time.Second, 0},
		"the nodes lost the key, or this machine was paused by its hypervisor": {none, none, none, 0},
	} {
		last := reading{time.Now(), instant{1, 1}, 7 * time.Second}
		now := reading{last.ran.Add(c.ran), instant{1 + int64(c.boot), 1 + int64(c.wall)}, c.left}
		if got := explainGap(last, now, 250*ms); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// The clock that reaches the deadline first wins, because the other may have been stopped.
func TestInstantUntil(t *testing.T) {
	at := instant{Boot: 100, Wall: 1000}
	for now, want := range map[instant]time.Duration{{90, 990}: 10, {90, 1005}: -5, {105, 900}: -5} {
		if got := at.until(now); got != want {
			t.Errorf("at %v: got %v, want %v", now, got, want)
		}
	}
}
