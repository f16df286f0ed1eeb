package node

import (
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// The advice covers the other IDs that a service will lock, but never all keys.
func TestKeyPatternsOfAnACLError(t *testing.T) {
	forbidden := &nodeerr.Error{Code: nodeerr.Forbidden, Text: "NOPERM no permissions to access a key"}
	for keys, want := range map[string]string{
		"wallet/7":          `"~wallet/*"`,
		"wallet/7,wallet/8": `"~wallet/*"`,
		"wallet/7,leader":   `"~wallet/*" and "~leader"`,
		"app:users:ann":     `"~app:users:*"`,
		"v2/shops/7/stock":  `"~v2/shops/*"`,
		"job-7":             `"~job-*"`,
		"nightly-report":    `"~nightly-report"`,
		"a [b]/7":           `"~a?\\[b]/*"`,
	} {
		if got := aboutKeys(forbidden, strings.Split(keys, ",")).Text; !strings.Contains(got, "such as "+want+", ") {
			t.Errorf("%s: got %s, want %s", keys, got, want)
		}
	}
}
