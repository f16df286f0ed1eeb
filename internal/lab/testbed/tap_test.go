package testbed

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/protocol"
)

// However a stream is split into reads, the scanner reports an owner in exactly the read that
// completes it, and ignores other arguments of the same length.
func TestOwnerScanner(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		var stream []byte
		endsAt := map[int]protocol.Value{}
		for range 20 {
			argument := fmt.Sprintf("%0*d", 30+random.IntN(8), 7)
			isOwner := random.IntN(3) == 0
			if isOwner {
				argument = protocol.NewOwnerID(protocol.NewProcess(), time.Unix(1, 0))
			}
			stream = fmt.Appendf(stream, "$%d\r\n%s", len(argument), argument)
			if isOwner {
				endsAt[len(stream)] = protocol.Value(argument)
			}
			stream = append(stream, "\r\n"...)
		}
		var s ownerScanner
		for from := 0; from < len(stream); {
			until := min(len(stream), from+random.IntN(120))
			var want protocol.Value
			for end := from + 1; end <= until; end++ {
				if owner, ends := endsAt[end]; ends {
					want = owner
				}
			}
			if got := s.last(stream[from:until]); got != want {
				t.Fatalf("seed %d, bytes %d to %d: got %q, want %q", seed, from, until, got, want)
			}
			from = until
		}
	}
}
