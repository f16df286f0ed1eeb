package redlock_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/redlocktest"
)

// A new process with an empty list is not ready while others list keys, which stops a rollout. A
// process that has been ready stays so.
func TestSpreaderEmptyList(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		m := newTeam(t, nodes, 3)
		first := m.start("first", redlock.SpreadConfig{List: listOf()})
		time.Sleep(settling)
		old := m.start("old", redlock.SpreadConfig{})
		time.Sleep(settling)
		release := m.start("release", redlock.SpreadConfig{List: listOf()})
		time.Sleep(settling)
		if err := release.Ready(); !strings.Contains(fmt.Sprint(err), "key list is empty, but another process lists 3") {
			t.Errorf("Ready of the release: %v", err)
		}
		if err := errors.Join(first.Ready(), old.Ready()); err != nil {
			t.Errorf("Ready of the others: %v", err)
		}
		m.setKeys([]string{})
		time.Sleep(settling)
		for _, r := range []*replica{old, release} {
			if err := r.Ready(); err != nil || strings.Count(r.log.String(), "list is empty") != 1 {
				t.Errorf("when all lists are empty: %v, and the log:\n%s", err, &r.log)
			}
		}
	})
}

// A process at its limit logs once when keys remain unowned, and once when that is resolved.
func TestSpreaderLogsUnownedAtLimit(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		m := newTeam(t, nodes, 3)
		a := m.start("a", redlock.SpreadConfig{MaxKeys: 2})
		expect := func(after time.Duration, warnings, recoveries int) {
			t.Helper()
			time.Sleep(after)
			log := a.log.String()
			if strings.Count(log, "keys have no owner") != warnings || strings.Count(log, "have an owner again") != recoveries {
				t.Errorf("want %d warnings and %d recoveries in the log:\n%s", warnings, recoveries, log)
			}
		}
		expect(settling, 0, 0)
		expect(redlock.DefaultTTL, 1, 0)
		m.setKeys([]string{"0", "1", "2", "3"})
		expect(30*time.Second, 1, 0)
		expect(3*time.Minute, 2, 0)
		m.start("b", redlock.SpreadConfig{})
		expect(time.Minute, 2, 1)
	})
}

// Do says that a key is not listed, unless another process holds the key.
func TestSpreaderDoUnlisted(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, nodes *redlocktest.Nodes) {
		m := newTeam(t, nodes, 2)
		a := m.start("a", redlock.SpreadConfig{MaxKeys: 1})
		time.Sleep(settling)
		defer must(nodes.Locker(redlock.Config{Name: "other"}).TryLock(t.Context(), "t/foreign")).Unlock(t.Context())
		unowned := "0"
		if m.now()[unowned] != "" {
			unowned = "1"
		}
		for key, want := range map[string]bool{"nosuch": true, "foreign": false, unowned: false} {
			err := a.Do(t.Context(), key, func(context.Context) error { return nil })
			if !errors.Is(err, redlock.ErrHeld) || strings.Contains(err.Error(), "not in this process's list") != want {
				t.Errorf("Do of %s: %v", key, err)
			}
		}
	})
}
