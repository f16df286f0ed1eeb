package command

import (
	"context"
	"errors"
	"os"
	"syscall"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/tap"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file applies a fault to one of the command's holders, and decides whether it tested anything.

// strike is a fault that has hit a holder. It implements [testbed.Victim] and [testbed.Timekeeper].
type strike struct {
	run     *run
	fault   testbed.Fault
	hold    tap.Hold
	process *os.Process // nil for a cut, which needs none
	brief   bool        // see [target]
	began   time.Time
	// supervised is set if a cut has hit redlock run or redlock spread, which terminate their work themselves.
	supervised bool

	// These fields are guarded by run.mu.
	ended time.Time // zero while the fault is in effect, and after a kill
	died  bool      // the process was gone when it was to be resumed
}

func (s *strike) name() string {
	if s.process == nil {
		return chaos.ClientName(s.hold.Number)
	}
	return chaos.ProcessName(s.process.Pid)
}

func (s *strike) Send(any) error { return errors.ErrUnsupported }
func (s *strike) Kill() error    { return ignoreDone(s.process.Signal(syscall.SIGKILL)) }
func (s *strike) Suspend() error { return ignoreDone(s.process.Signal(syscall.SIGSTOP)) }

func (s *strike) Resume() error {
	s.run.mu.Lock()
	defer s.run.mu.Unlock()
	s.ended = time.Now()
	err := s.process.Signal(syscall.SIGCONT)
	s.died = err != nil
	return ignoreDone(err)
}

func (s *strike) SetCut(cut bool) error {
	if cut {
		s.run.tap.Cut(s.hold.Client)
		return nil
	}
	s.run.tap.Reconnect(s.hold.Client)
	s.run.mu.Lock()
	defer s.run.mu.Unlock()
	s.ended = time.Now()
	return nil
}

func ignoreDone(err error) error {
	if errors.Is(err, os.ErrProcessDone) {
		return nil
	}
	return err
}

// AwaitEnd waits for the fault's length, and then for a rival to take over the key and begin its work.
// The presets leave enough time for a client that is waiting, but not for one that polls, or for another
// library's longer TTL. A fault that turns out to have missed its hold ends early.
func (s *strike) AwaitEnd(ctx context.Context) {
	limit := s.fault.Length
	if s.hold.TTL <= max(tap.LongestTTL, s.run.MaxTTL) {
		limit += s.hold.TTL
	}

	for timing.Sleep(ctx, workStart) {
		h := s.run.tap.Follow(s.hold)
		rivalIsWorking := !h.TakenOver.IsZero() && time.Since(h.TakenOver) > 5*workStart
		elapsed := time.Since(s.began)
		over := elapsed >= limit || (rivalIsWorking && elapsed >= s.fault.Length)
		if over || !h.Released.IsZero() {
			return
		}
	}
}

// An Effect is what a holder fault achieved. Only a fault whose effect is [TakenOver] tests the command.
type Effect string

const (
	// TakenOver means that another client acquired the key during the fault, and that the old holder
	// then ran again, unless the fault had killed it.
	TakenOver  Effect = "taken-over"
	Released   Effect = "released"    // the holder had already finished its work
	NotExpired Effect = "not-expired" // the fault ended before the lease expired
	CutShort   Effect = "cut-short"   // the command or the run ended before the holder could react
	NoRival    Effect = "no-rival"    // the lease expired, but no other client acquired the key
	ShortWork  Effect = "short-work"  // a cut led to a takeover, but such work ends before then
)

// reactionTime is how long a command must outlive a fault for its victim to count as having run again.
const reactionTime = 200 * time.Millisecond

// effect judges a strike. h is the final state of its hold. Faults ended at stopped at the latest, and
// the command exited at exited.
func (s *strike) effect(h tap.Hold, stopped, exited time.Time) Effect {
	ended := s.ended
	if s.fault.Kind == testbed.Kill {
		ended = exited
	}

	if h.TakenOver.IsZero() || h.TakenOver.After(ended) {
		const rivalDelay = 500 * time.Millisecond // how long a waiting client may need to notice an expiry
		ranItsCourse := ended.Before(stopped) && ended.Before(exited)
		hadTime := ended.Sub(h.Until) > rivalDelay
		switch {
		case !h.Released.IsZero() && h.Released.Before(ended):
			return Released
		case hadTime:
			return NoRival
		case !ranItsCourse && h.TTL <= tap.LongestTTL:
			return CutShort
		}
		return NotExpired
	}

	runsSince := ended
	if s.fault.Kind == testbed.Cut { // it was never stopped
		runsSince = h.TakenOver
	}
	outlivedFault := !s.died && exited.Sub(ended) > reactionTime
	ranAgain := h.LastSeen.After(runsSince) || outlivedFault
	if s.fault.Kind == testbed.Kill || ranAgain {
		return TakenOver
	}
	return CutShort
}

// effectOfCut judges a cut that hit a hold of kind k at the given age, and led to a takeover. It counts only
// if the work under the hold is long enough to overlap the rival's.
//
// A cut hides when the work ended, so this judges by similar holds: their [expectedLength], and the hold that
// took over. That length alone can be too low, because holds that are cut have no length, and those at the
// end of a run are often canceled.
func effectOfCut(h, rival tap.Hold, k tap.Kind, age time.Duration) Effect {
	length := expectedLength(k, age)
	// Until long work has been seen, a cut aims at brief holds. A longer run would have hit the long work too.
	mayBeBrief := age < earliestCut(length)-timerSlack
	isLong := length > h.TakenOver.Sub(h.From) || renewalsOutlastTakeover(h, rival)
	switch {
	case isLong && !mayBeBrief:
		return TakenOver
	case isLong, length == 0:
		return CutShort
	}
	return ShortWork
}

// renewalsOutlastTakeover reports whether h or its rival was renewed for so long that such work overlaps a takeover.
func renewalsOutlastTakeover(h, rival tap.Hold) bool {
	return h.Renewed.Sub(h.From) > h.TTL || rival.Renewed.Sub(rival.From) > h.TakenOver.Sub(h.From)
}

// witness returns the hold whose length will tell whether a cut counts, and by when it will have done so.
// The time is zero if there is no need to wait.
func witness(h, rival tap.Hold) (tap.Hold, time.Time) {
	if rival.From.IsZero() || !rival.Released.IsZero() || renewalsOutlastTakeover(h, rival) {
		return tap.Hold{}, time.Time{}
	}
	return rival, rival.From.Add(h.TakenOver.Sub(h.From) + rival.TTL/2) // It is renewed at least that often.
}
