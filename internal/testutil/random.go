package testutil

import (
	"cmp"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
)

// Random returns a generator for a test, and logs its seed. The seed is 1, so that a rare bug does not
// fail an unrelated change, unless QUORUMLOCK_TEST_SEED sets another.
func Random(t testing.TB) *rand.Rand {
	t.Helper()
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("QUORUMLOCK_TEST_SEED"), "1"), 10, 64)
	Must(t, err)
	t.Logf("QUORUMLOCK_TEST_SEED=%d", seed)
	return rand.New(rand.NewPCG(seed, 0))
}
