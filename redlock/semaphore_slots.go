package redlock

import (
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// slotTable is what this process knows about the slots of one semaphore. It decides which slot each round asks
// for, so that the process's callers do not compete with each other. Each slot is an ordinary lock on the nodes,
// so a wrong entry only costs time.
type slotTable struct {
	semaphoreID
	core *core

	// The core's mu guards these fields.
	slots []slotEntry
	// isOutdated is set if a round has won a slot that appeared to be taken. Others are then probably free too, but
	// only a refusal says which. The next guess therefore asks for one of this process's own slots.
	isOutdated bool
}

type slotEntry struct {
	claims int16 // this process's rounds and leases for the slot
	news   slotNews
}

// slotNews is what was last heard about a slot. The larger it is, the more likely a round is to win the slot.
type slotNews int8

const (
	slotTaken    slotNews = iota - 1
	slotFree              // according to the nodes' reports, or for lack of any
	slotReleased          // by this process, so other processes do not know yet that it is free
	slotReserved          // for this process, according to the latest notification
)

func (e slotEntry) isPromising() bool { return e.claims == 0 && e.news != slotTaken }

func (e slotEntry) isReserved() bool { return e.news == slotReserved }

// slotTableOf returns the table that all of this process's calls for a semaphore share.
func (c *core) slotTableOf(id semaphoreID) *slotTable {
	c.mu.Lock()
	defer c.mu.Unlock()

	t := c.slotTables.get(id)
	if t == nil {
		t = &slotTable{semaphoreID: id, core: c, slots: make([]slotEntry, id.limit)}
	}
	c.slotTables.put(id, t)
	return t
}

// promisingLocked returns how many slots appear to be free, and are not claimed.
func (t *slotTable) promisingLocked() (count int) {
	for _, e := range t.slots {
		if e.isPromising() {
			count++
		}
	}
	return count
}

// isSharedLocked reports whether another process appears to hold a slot.
func (t *slotTable) isSharedLocked() bool {
	return slices.ContainsFunc(t.slots, func(e slotEntry) bool { return e.claims == 0 && e.news == slotTaken })
}

// claim returns the resource for a round: one of the most promising slots. If all appear to be taken, it guesses,
// because the entries may be out of date. Other rounds avoid the slot until unclaim is called.
func (t *slotTable) claim() *resource {
	t.core.mu.Lock()
	defer t.core.mu.Unlock()

	// A random choice among equals keeps processes from asking for the same slots.
	best, ties := 0, 1
	for i := 1; i < len(t.slots); i++ {
		switch rank, bestRank := t.rankLocked(i), t.rankLocked(best); {
		case rank > bestRank:
			best = i
			ties = 1
		case rank == bestRank:
			ties++
			if rand.IntN(ties) == 0 {
				best = i
			}
		}
	}

	e := &t.slots[best]
	r := t.slot(best)
	r.semaphore = t
	r.claimed = true
	r.guessed = !e.isPromising()
	e.claims++
	e.news = slotTaken
	return r
}

// rankLocked orders the slots for claim, which takes one with the highest rank.
func (t *slotTable) rankLocked(slot int) int {
	e := t.slots[slot]
	isClaimed := e.claims > 0
	switch {
	case e.isPromising():
		return 2 + int(e.news)
	case isClaimed == t.isOutdated:
		return 1
	}
	return 0
}

// unclaim ends r's claim, when its round has failed or its lease has ended. The attempt's mu must be held.
func (t *slotTable) unclaim(r *resource) {
	t.core.mu.Lock()
	defer t.core.mu.Unlock()
	r.claimed = false
	t.slots[r.slot].claims--
}

// recordWon records that a round has won r.
func (t *slotTable) recordWon(r *resource) {
	if !r.guessed {
		return
	}

	t.core.mu.Lock()
	defer t.core.mu.Unlock()
	t.isOutdated = true
}

// recordReleased records that a slot is probably free, so that the next caller tries it first.
func (t *slotTable) recordReleased(slot int) {
	t.core.mu.Lock()
	defer t.core.mu.Unlock()
	t.slots[slot].news = slotReleased
}

// recordReservedLocked records that a node has reserved a slot for this process. It forgets any earlier reservation,
// which was probably a minority's. Rounds for those lose, and split other processes' votes.
func (t *slotTable) recordReservedLocked(slot int) {
	if slot >= t.limit { // A notification can come from a holder that used a larger limit.
		return
	}

	if earlier := slices.IndexFunc(t.slots, slotEntry.isReserved); earlier >= 0 {
		t.slots[earlier].news = slotTaken
	}
	t.slots[slot].news = slotReserved
}

// recordReports updates the table from the replies to a failed round. A slot counts as taken if most of the nodes
// that report on it say so. isFree reports whether any slot appears to be free. If none does and the call waits,
// inDoubt lists the slots that some node reports free, and that the missing replies could still show to be free.
//
// A holder often has only a bare majority, leaving its slot free on the other nodes, and a waiting
// call would request such slots over and over. Since a waiting call is notified when a slot is
// released, it treats a slot as taken unless most nodes report it free.
func (t *slotTable) recordReports(replies []protocol.Reply, waits bool) (isFree bool, inDoubt []int) {
	reports, unheard := t.reportsIn(replies, waits)
	if len(reports) == 0 {
		return false, nil
	}

	t.core.mu.Lock()
	defer t.core.mu.Unlock()
	t.isOutdated = false
	for slot := range t.slots {
		count := 0
		for _, report := range reports {
			if slot < len(report) && report[slot] == '1' {
				count++
			}
		}

		e := &t.slots[slot]
		isTaken := 2*count > len(reports) || (waits && 2*count == len(reports))
		if !isTaken {
			e.news = max(e.news, slotFree)
		} else if !e.isReserved() { // A reservation may be newer than the reports.
			e.news = slotTaken
		}

		someSayFree := count < len(reports)
		mostMaySayFree := 2*count < len(reports)+unheard
		if waits && someSayFree && mostMaySayFree && e.claims == 0 {
			inDoubt = append(inDoubt, slot)
		}
	}

	if t.promisingLocked() > 0 {
		return true, nil
	}
	return false, inDoubt
}

// reportsIn returns the nodes' reports in the format of [protocol.Reply.Taken], and the number of nodes
// that have not replied.
//
// A node that has recently found all slots taken may refuse without a report. A waiting call counts
// that refusal as one, so that it does not keep requesting slots that are free only on a minority.
// Other calls count it only if there is no other report.
func (t *slotTable) reportsIn(replies []protocol.Reply, waits bool) (reports []string, unheard int) {
	countsFull := waits || !slices.ContainsFunc(replies, func(r protocol.Reply) bool { return r.Taken != "" })
	for _, reply := range replies {
		if reply == (protocol.Reply{}) {
			unheard++
		}
		if reply.Taken != "" {
			reports = append(reports, reply.Taken)
		} else if countsFull && reply.Vote == protocol.Refused { // All slots are taken on this node.
			reports = append(reports, strings.Repeat("1", t.limit))
		}
	}
	return reports, unheard
}
