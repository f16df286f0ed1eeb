package memory_test

import (
	"errors"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// An invalid command returns an error, and scripts have the same environment as in Redis.
func TestScripts(t *testing.T) {
	n := memory.New("10.0.0.1:6379")
	defer n.Close()
	c := redis.NewClient(&redis.Options{Addr: n.Name, Dialer: n.Connect})
	defer c.Close()
	for _, args := range [][]any{
		{"EVAL"}, {"EVAL", "return 1"}, {"EVAL", "return 1", 1}, {"EVAL", "return 1", -1}, {"EVAL", "return 1", "x"},
		{"EVAL", "return return", 0}, {"EVALSHA", "0", 0}, {"EVAL", "return redis.call('EVAL', 'return 1', 0)", 0},
	} {
		if err := c.Do(t.Context(), args...).Err(); err == nil || err == redis.Nil {
			t.Errorf("%v: got no error", args)
		}
	}
	const want = "a9993e364706816aba3e25717850c26c9cd0d89d"
	if got, err := c.Eval(t.Context(), "return redis.sha1hex('abc')", nil).Text(); got != want {
		t.Errorf("sha1hex: got %q, %v", got, err)
	}
}

// Keys expire according to the node's own clock, which may run at a different rate or be stepped.
func TestClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memory.New("10.0.0.1:6379")
		defer n.Close()
		c := redis.NewClient(&redis.Options{Addr: n.Name, Dialer: n.Connect})
		defer c.Close()
		set := func() { c.Set(t.Context(), "k", "v", 10*time.Second) }
		wantLeft := func(want time.Duration) {
			t.Helper()
			if got := c.PTTL(t.Context(), "k").Val(); (got - want).Abs() > time.Millisecond {
				t.Errorf("got %v left, want %v", got, want)
			}
		}
		n.SetRate(1.5)
		set()
		time.Sleep(2 * time.Second)
		wantLeft(7 * time.Second)
		n.SetRate(1)
		time.Sleep(2 * time.Second)
		wantLeft(5 * time.Second)
		if shown := c.Time(t.Context()).Val(); time.Until(shown).Round(time.Millisecond) != time.Second {
			t.Errorf("got a clock that is %v ahead, want 1s", time.Until(shown))
		}
		n.SetAhead(5 * time.Second)
		wantLeft(time.Second)
	})
}

// A node restarts from its last snapshot, with TTLs reduced by the elapsed time, and the restart is
// detectable.
func TestSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memory.New("10.0.0.1:6379")
		defer n.Close()
		c := redis.NewClient(&redis.Options{Addr: n.Name, Dialer: n.Connect})
		defer c.Close()
		ctx := t.Context()
		for _, value := range []string{"first", "second"} {
			c.Set(ctx, "k", value, time.Minute)
			n.Snapshot()
		}
		c.MSet(ctx, "k", "third", "later", "v")
		time.Sleep(10 * time.Second)
		run := c.InfoMap(ctx).Item("Server", "run_id")
		n.RestartFromSnapshot()
		if value, left := c.Get(ctx, "k").Val(), c.TTL(ctx, "k").Val(); value != "second" || left != 50*time.Second {
			t.Errorf("got %q for %v, want the second value for 50s", value, left)
		}
		if c.Exists(ctx, "later").Val() != 0 || c.InfoMap(ctx).Item("Server", "run_id") == run {
			t.Error("the node has a key from after the snapshot, or its old run id")
		}
	})
}

// A node whose append-only file was disabled restarts with its earlier data, with TTLs reduced by the
// elapsed time.
func TestStopSaving(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memory.New("10.0.0.1:6379")
		defer n.Close()
		c := redis.NewClient(&redis.Options{Addr: n.Name, Dialer: n.Connect})
		defer c.Close()
		ctx := t.Context()
		want := func(appendonly, enabled, value string) {
			t.Helper()
			if got := c.ConfigGet(ctx, "*append*").Val(); got["appendonly"] != appendonly || got["appendfsync"] != "always" {
				t.Errorf("got %v, want appendonly %s", got, appendonly)
			}
			if got := c.InfoMap(ctx).Item("Server", "aof_enabled"); got != enabled {
				t.Errorf("got aof_enabled:%s, want %s", got, enabled)
			}
			if got := c.Get(ctx, "k").Val(); got != value {
				t.Errorf("got the value %q, want %q", got, value)
			}
		}
		c.Set(ctx, "k", "old", 10*time.Second)
		n.StopSaving()
		c.Set(ctx, "k", "new", time.Hour)
		c.Set(ctx, "later", "new", 0)
		n.StopSaving() // changes nothing
		want("no", "0", "new")
		time.Sleep(3 * time.Second)
		n.Restart(false)
		want("yes", "1", "old")
		if left := c.PTTL(ctx, "k").Val(); left != 7*time.Second || n.Exists("later") {
			t.Errorf("got %v left and the keys %q, want 7s and one key", left, n.Keys())
		}

		n.StopSaving()
		c.Set(ctx, "k", "new", 0)
		n.StartSaving()
		n.Restart(false)
		want("yes", "1", "new")
	})
}

// A node that is out of memory accepts new data only from scripts that have already deleted something.
func TestFull(t *testing.T) {
	n := memory.New("10.0.0.1:6379")
	defer n.Close()
	c := redis.NewClient(&redis.Options{Addr: n.Name, Dialer: n.Connect})
	defer c.Close()
	const set = "redis.call('SET', 'k', 1) return 1"
	for _, step := range []struct {
		full, refused bool
		args          []any
	}{
		{true, true, []any{"SET", "k", 1}},
		{true, false, []any{"DEL", "k"}},
		{true, false, []any{"EVAL", "redis.call('DEL', 'none') " + set, 0}},
		{true, true, []any{"EVAL", "redis.call('GET', 'k') " + set, 0}},
		{false, false, []any{"EVAL", set, 0}},
	} {
		n.SetFull(step.full)
		if err := c.Do(t.Context(), step.args...).Err(); redis.IsOOMError(err) != step.refused || err != nil && !step.refused {
			t.Errorf("%+v: got %v", step, err)
		}
	}
}

// string.match behaves as in Redis, including on repeated calls.
func TestMatch(t *testing.T) {
	n := memory.New("10.0.0.1:6379")
	defer n.Close()
	c := redis.NewClient(&redis.Options{Addr: n.Name, Dialer: n.Connect})
	defer c.Close()
	for _, test := range []struct{ text, pattern, want string }{
		{"a:1 b:2 b:3", "b:(%d) (%a)", "2,b"},
		{"b:x b:3", "b:(%d)", "3"},
		{"a ab", "ab?", "a"},
		{"xab", "^ab", ""},
		{"xab", "a(b)()", "b,4"},
		{"xab", "c", ""},
		{"", "", ""},
	} {
		for range 2 {
			got, err := c.Eval(t.Context(), "return table.concat({string.match(ARGV[1], ARGV[2])}, ',')", nil, test.text, test.pattern).Text()
			if got != test.want || err != nil {
				t.Errorf("%+v: got %q, %v", test, got, err)
			}
		}
	}
}

// The fast path for matching the rest of a line agrees with an equivalent general pattern at every
// position.
func TestMatchRestOfLine(t *testing.T) {
	n := memory.New("10.0.0.1:6379")
	defer n.Close()
	c := redis.NewClient(&redis.Options{Addr: n.Name, Dialer: n.Connect})
	defer c.Close()
	const text = "a:1\r\nb:\nc:23"
	match := func(pattern string, from int) string {
		const script = "return string.match(ARGV[1], ARGV[2], tonumber(ARGV[3])) or 'nothing'"
		found, err := c.Eval(t.Context(), script, nil, text, pattern, from).Text()
		if err != nil {
			t.Fatal(err)
		}
		return found
	}
	for from := -2; from <= len(text)+2; from++ {
		if got, want := match("^[^\r\n]+", from), match("^[^\n\r]+", from); got != want {
			t.Errorf("from %d: got %q, want %q", from, got, want)
		}
	}
}

// A Locker's dial can outlive its Close, and so reach a node that a test's cleanup has closed.
func TestClosedNodeRefusesDials(t *testing.T) {
	n := memory.New("10.0.0.1:6379")
	n.Close()
	n.SetFault(memory.Healthy) // This is what a dial sees if it passed the link just before Close.
	if _, err := n.Connect(t.Context(), "tcp", n.Name); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("got %v, want a refusal", err)
	}
}
