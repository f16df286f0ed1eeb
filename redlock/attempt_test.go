package redlock

import (
	"reflect"
	"testing"
)

// Every lock allocates an attempt, and the allocator's next size class would cost each lock 64 more bytes.
func TestAttemptFitsItsSizeClass(t *testing.T) {
	if size := reflect.TypeFor[attempt]().Size(); size > 512 {
		t.Errorf("an attempt takes %d bytes, want at most 512", size)
	}
}
