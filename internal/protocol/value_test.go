package protocol

import (
	"math/rand/v2"
	"strings"
	"testing"
	"time"
	"unicode"

	"github.com/google/uuid"
)

// No writer is taken for a reader, whichever version or program has made its id.
func TestReaderIDs(t *testing.T) {
	for range 1000 {
		id := NewOwnerID(NewProcess(), time.Now())
		if Value(id).Reader() || Value(uuid.NewString()).Reader() || !Value(ReaderID(id)).Reader() {
			t.Fatalf("wrong about %s", id)
		}
	}
}

// Whatever a node says of readers, their name can be printed, and there is at least one.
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
