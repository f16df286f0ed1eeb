package protocol

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode"

	"github.com/google/uuid"
)

// No writer is mistaken for a reader, regardless of which version or program generated its ID.
func TestReaderIDs(t *testing.T) {
	for range 1000 {
		id := NewOwnerID(NewProcess(), time.Now())
		if Value(id).Reader() || Value(uuid.NewString()).Reader() || !Value(ReaderID(id)).Reader() {
			t.Fatalf("wrong about %s", id)
		}
	}
}

// For any reply about readers, their name is printable and their count is at least one.
func TestHoldersOfAnyText(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	parts := []string{"\n", "\n", "2", "-1", "99999999999999999999", "web-1", "\x1b[2J", "\xff", ", ", strings.Repeat("x", 200)}
	for range 5000 {
		said := ""
		for range random.IntN(12) {
			said += parts[random.IntN(len(parts))]
		}
		name, readers := Value(AllReaders).Holders(said)
		if readers < 1 || len(name) > 2000 || strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }) {
			t.Fatalf("got %q and %d readers for %q", name, readers, said)
		}
	}
}

// writer is an owner of the process 6d6cc6ac-5e37 that was created at writerSince.
const writer = Value("6d6cc6ac-5e37-8a35-9b9d-b4a46553f100")

var writerSince = time.Unix(0x6553f100, 0)

// Every predicate is checked against every kind of value.
func TestValueKinds(t *testing.T) {
	predicates := map[string]func(Value) bool{
		"doubt": Value.DoubtNote, "failed": Value.FailedJob, "follows": Value.FollowsConfiguration,
		"forced": Value.Forced, "job": Value.Job, "notifies": Value.Notifies, "ours": Value.Ours,
		"over": Value.Over, "reader": Value.Reader, "repair": Value.RepairReservation,
		"reserved": Value.Reserved, "ticket": Value.Ticket, "writer": Value.Writer,
	}
	for value, want := range map[Value]string{
		writer:                          "follows notifies ours writer",
		Value(ReaderID(string(writer))): "follows notifies ours reader",
		AllReaders:                      "follows notifies ours reader",
		Value(JobID(string(writer))):    "follows job notifies ours writer",
		ours:                            "notifies writer", // a version 4 UUID, as the first release stores
		Value(JobNote("web-1", false)):  "job notifies ours over",
		Value(JobNote("web-1", true)):   "failed job notifies ours over",
		ForcedPrefix + "root":           "forced notifies ours over",
		writer.Note():                   "doubt notifies ours over",
		TicketPrefix + writer:           "notifies ours ticket",
		ReservedPrefix + "6d6cc6ac":     "notifies reserved",
		NewRepairReservation():          "notifies repair reserved",

		"":                                     "",
		"6d6cc6ac5e378a359b9db4a46553f100":     "",
		"zzzzzzzz-zzzz-8zzz-0zzz-zzzzzzzzzzzz": "",
		"the backup has failed":                "",
	} {
		for name, is := range predicates {
			if got := is(value); got != slices.Contains(strings.Fields(want), name) {
				t.Errorf("%q: %s is %t", value, name, got)
			}
		}
	}
}

// An owner carries its process and start time. A ticket carries only its process.
func TestValueOrigin(t *testing.T) {
	process := NewProcess()
	owner := NewOwnerID(process, writerSince)
	if other := NewOwnerID(process, writerSince); other == owner {
		t.Errorf("two attempts have the owner %s", owner)
	}
	for _, c := range []struct {
		value   Value
		process string
		age     time.Duration
	}{
		{Value(owner), process, time.Minute},
		{Value(ReaderID(owner)), process, time.Minute},
		{Value(JobID(owner)), process, time.Minute},
		{Value(TicketPrefix + NewSecret(process)), process, 0},
		{Value(TicketPrefix + NewSecret("")), "", 0},
		{ours, "", 0},
		{"redsync", "", 0},
	} {
		if got, age := c.value.Process(), c.value.Age(writerSince.Add(time.Minute)); got != c.process || age != c.age {
			t.Errorf("%q: got process %q and age %v, want %q and %v", c.value, got, age, c.process, c.age)
		}
	}
	if since := Value(AllReaders).Since(); !since.IsZero() {
		t.Errorf("AllReaders has the start time %v", since)
	}
	if age := writer.Age(writerSince.Add(-time.Hour)); age != 0 {
		t.Errorf("an owner from a clock that is ahead has the age %v", age)
	}
}

// A repair must not copy a value that Resume could take, so it stores a hash instead.
func TestValueNote(t *testing.T) {
	// The first 16 digits of: printf 'ticket abc' | sha256sum
	const want = "over: unlocked by force by repair, in doubt of ticket 9f1626fb8d2c63c3"
	if got := Value("ticket abc").Note(); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	for _, v := range []Value{AllReaders, want, Value(JobNote("web-1", false)), "redsync"} {
		if got := v.Note(); got != v {
			t.Errorf("the note of %q is %q, want the value itself", v, got)
		}
	}
}

func TestHolders(t *testing.T) {
	reader := Value(ReaderID(string(writer)))
	for _, c := range []struct {
		value      Value
		said, name string
		readers    int
	}{
		{writer, "web\x1b-1\n", "web-1", 0},
		{writer, strings.Repeat("é", 141), strings.Repeat("é", 140), 0},
		{reader, "web-1", "1 reader: web-1", 1},
		{reader, "", "1 reader", 1},
		{AllReaders, "1\na", "1 reader: a", 1},
		{AllReaders, "2", "2 readers", 2},
		{AllReaders, "5\nc\na\n\nb\na", "5 readers: a, b, c", 5},
		{AllReaders, "4\nd\nc\nb\na", "4 readers: a, b, c, ...", 4},
		{AllReaders, "0", "", 1},
		{AllReaders, "", "", 1},
	} {
		if name, readers := c.value.Holders(c.said); name != c.name || readers != c.readers {
			t.Errorf("%q.Holders(%q) = %q, %d; want %q, %d", c.value, c.said, name, readers, c.name, c.readers)
		}
	}
}

// Descriptions never show a ticket's secret or another program's value.
func TestDescribe(t *testing.T) {
	for _, c := range []struct {
		value Value
		name  string
		age   time.Duration
		want  string
	}{
		{writer, "", 0, "held by " + string(writer)},
		{writer, "web-1", 999 * ms, "held by web-1"},
		{writer, "web-1", time.Second, "held by web-1 for 1s"},
		{writer, "web-1", time.Hour - 1400*ms, "held by web-1 for 59m59s"},
		{writer, "web-1", time.Hour, "held by web-1 for 1h0m"},
		{writer, "web-1", time.Hour + 100*time.Second, "held by web-1 for 1h2m"},
		{AllReaders, "", 0, "held by readers"},
		{AllReaders, "2 readers", 0, "held by 2 readers"},
		{"ticket secret", "", 0, "held by a ticket"},
		{"ticket secret", "web-1", 0, "held by a ticket of web-1"},
		{"secret", "", 0, "held by another program"},
		{ReservedPrefix + "6d6cc6ac", "", 0, "reserved for a waiting process"},
		{ForcedPrefix + "ro\x1bot", "", 0, "unlocked by force by root"},
		{Value(JobNote("web-1", false)), "", 0, "the job of web-1 has ended"},
		{Value(JobNote("web-1", true)), "", 0, "the job of web-1 has failed"},
		{writer.Note(), "", 0, "blocked by a ticket that too few nodes stored (unlock with that ticket, or by force)"},
	} {
		if got := c.value.Describe(c.name, writerSince.Add(c.age)); got != c.want {
			t.Errorf("%q after %v: got %q, want %q", c.value, c.age, got, c.want)
		}
	}
}
