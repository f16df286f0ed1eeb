package compat

import (
	"context"
	"database/sql"
	"errors"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/redlock/fencing"
)

// base makes the tests' fencing tokens as large as real ones.
const base uint64 = 3591778160616448

// Each statement in docs/fences.md behaves as documented on the real database.
func TestSQL(t *testing.T) {
	for heading, start := range map[string]func(*testing.T) *sql.DB{
		"PostgreSQL": startPostgreSQL, "MySQL and MariaDB": startMariaDB, "SQLite": startSQLite,
	} {
		t.Run(heading, func(t *testing.T) {
			t.Parallel()
			d := database{start(t), readStatements(t, heading)}
			for table := range strings.SplitSeq(strings.TrimSuffix(d.use("Tables").text, ";"), ";") {
				_, err := d.Exec(table)
				must(t, err)
			}
			_, err := d.Exec("INSERT INTO accounts (id, balance) VALUES ('a', 0), ('paused', 0)")
			must(t, err)
			t.Run("rows", d.testRows)
			t.Run("raise", d.testRaise)
			t.Run("stale holders", d.testStaleHolders)
			t.Run("paused holder", d.testPausedHolder)
			for name, s := range d.statements {
				if !s.used {
					t.Errorf("no test has run the statement %s", name)
				}
			}
		})
	}
}

// A write is rejected if its token is below that of an earlier write, or at most that of an earlier
// read. A read is rejected if its token is below that of an earlier write. The error for a missing row
// does not blame a later holder.
func (d database) testRows(t *testing.T) {
	var balance int64
	for i, step := range []struct {
		reads, stale bool
		fence        uint64
		amount       int64
	}{
		{fence: 9, amount: 1},
		{fence: 9, amount: 0}, // leaves the row as it was
		{fence: 8, amount: 2, stale: true},
		{fence: 8, reads: true, stale: true},
		{fence: 9, reads: true},
		{fence: 9, amount: 4, stale: true},
		{fence: 20, reads: true},
		{fence: 15, reads: true},
		{fence: 20, amount: 8, stale: true},
		{fence: 21, amount: 16},
		{fence: 20, reads: true, stale: true},
		{fence: 21, reads: true},
	} {
		v := values{"id": "a", "fence": base + step.fence, "amount": step.amount}
		var got int64
		var err error
		if step.reads {
			got, err = d.read(t, v)
		} else {
			err = fencing.Written(d.exec(t.Context(), d, "Write", v))
		}
		checkStale(t, i, err, step.stale)
		if !step.stale {
			balance += step.amount
		}
		if step.reads && err == nil && got != balance {
			t.Errorf("step %d: got a balance of %d want %d", i, got, balance)
		}
	}

	absent := values{"id": "absent", "fence": base + 30, "amount": 1}
	_, readErr := d.read(t, absent)
	for _, err := range []error{readErr, fencing.Written(d.exec(t.Context(), d, "Write", absent))} {
		if !errors.Is(err, fencing.ErrStale) || !strings.Contains(err.Error(), "the row does not exist") {
			t.Errorf("a missing row: got %v", err)
		}
	}
}

// Raise creates a key's row, accepts the same token again, and rejects a smaller token or 0. Keys that
// differ only in case get separate rows.
func (d database) testRaise(t *testing.T) {
	raise := func(key string, fence uint64) error {
		tx := d.begin(t)
		defer tx.Rollback()
		if err := d.raise(t.Context(), tx, key, fence); err != nil {
			return err
		}
		return tx.Commit()
	}
	for i, step := range []struct {
		key   string
		fence uint64
		stale bool
	}{{"k", 9, false}, {"k", 9, false}, {"k", 8, true}, {"k", 10, false}, {"k", 9, true}, {"K", 1, false}} {
		checkStale(t, i, raise(step.key, base+step.fence), step.stale)
	}
	if raise("plain", 0) == nil {
		t.Error("fence 0 was accepted")
	}
}

// The open transaction of a paused holder blocks the next holder. With Limit, the server rolls that
// transaction back. Without it, the paused holder can still commit, before the next holder.
func (d database) testPausedHolder(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	limited := d.statements["Limit"] != nil
	paused := d.begin(t)
	must(t, d.raise(ctx, paused, "paused", base+1))
	must(t, fencing.Written(d.exec(ctx, paused, "Write", values{"id": "paused", "fence": base + 1, "amount": 7})))
	want := int64(7)
	if limited {
		// The limit is shortened to save time, and set last so that it cannot abort a slow setup.
		_, err := paused.Exec(strings.Replace(d.use("Limit").text, "5", "1", 1))
		must(t, err)
		want = 0
	} else {
		blocked := d.begin(t)
		if err := d.raise(ctx, blocked, "paused", base+2); err == nil || !strings.Contains(err.Error(), "database is locked") {
			t.Fatalf("the next holder: got %v want a locked database", err)
		}
		must(t, blocked.Rollback())
		must(t, paused.Commit())
	}

	next := d.begin(t)
	must(t, d.raise(ctx, next, "paused", base+2))
	if limited && paused.Commit() == nil {
		t.Error("the paused holder has committed after the next holder had begun")
	}
	var balance int64
	must(t, next.QueryRow("SELECT balance FROM accounts WHERE id = 'paused'").Scan(&balance))
	if balance != want {
		t.Errorf("the next holder reads a balance of %d want %d", balance, want)
	}
}

func checkStale(t *testing.T, step int, err error, stale bool) {
	t.Helper()
	var want error
	if stale {
		want = fencing.ErrStale
	}
	if !errors.Is(err, want) {
		t.Errorf("step %d: got %v want %v", step, err, want)
	}
}

// database is a running database, with the page's statements for it, indexed by name.
type database struct {
	*sql.DB
	statements map[string]*statement
}

type statement struct {
	text      string
	arguments []string
	used      bool
}

// values holds statement arguments, keyed by the names that the page uses.
type values map[string]any

// readStatements returns the statements below a heading of the page. Each follows a comment that
// begins with its name, and ends with its arguments in brackets if it has any.
func readStatements(t *testing.T, heading string) map[string]*statement {
	page, err := os.ReadFile("../../docs/fences.md")
	must(t, err)
	_, section, _ := strings.Cut(string(page), "\n### "+heading+"\n")
	_, block, found := strings.Cut(section, "```sql\n")
	if !found {
		t.Fatalf("docs/fences.md has no statements for %s", heading)
	}
	block, _, _ = strings.Cut(block, "\n```")
	statements := make(map[string]*statement)
	for paragraph := range strings.SplitSeq(block, "\n\n") {
		comment, text, _ := strings.Cut(paragraph, "\n")
		_, arguments, _ := strings.Cut(comment, "(")
		statements[word.FindString(comment)] = &statement{text: text, arguments: word.FindAllString(arguments, -1)}
	}
	return statements
}

var word = regexp.MustCompile(`\w+`)

func (d database) use(name string) *statement {
	s := d.statements[name]
	s.used = true
	return s
}

func (d database) bind(name string, v values) (text string, args []any) {
	s := d.use(name)
	for _, argument := range s.arguments {
		args = append(args, v[argument])
	}
	return s.text, args
}

type executor interface {
	ExecContext(context.Context, string, ...any) (sql.Result, error)
}

func (d database) exec(ctx context.Context, on executor, name string, v values) (sql.Result, error) {
	text, args := d.bind(name, v)
	return on.ExecContext(ctx, text, args...)
}

func (d database) begin(t *testing.T) *sql.Tx {
	tx, err := d.Begin()
	must(t, err)
	t.Cleanup(func() { _ = tx.Rollback() })
	return tx
}

// raise runs Raise, preceded by Create if the page has that statement.
func (d database) raise(ctx context.Context, tx *sql.Tx, key string, fence uint64) error {
	v := values{"key": key, "fence": fence}
	if d.statements["Create"] != nil {
		if _, err := d.exec(ctx, tx, "Create", v); err != nil {
			return err
		}
	}
	return fencing.Written(d.exec(ctx, tx, "Raise", v))
}

// read runs Read, followed by Select if the page has that statement.
func (d database) read(t *testing.T, v values) (balance int64, err error) {
	if d.statements["Select"] == nil {
		text, args := d.bind("Read", v)
		err = fencing.Read(d.QueryRow(text, args...).Scan(&balance))
		return balance, err
	}
	tx := d.begin(t)
	defer tx.Rollback()
	if err := fencing.Written(d.exec(t.Context(), tx, "Read", v)); err != nil {
		return 0, err
	}
	text, args := d.bind("Select", v)
	must(t, tx.QueryRow(text, args...).Scan(&balance))
	return balance, tx.Commit()
}
