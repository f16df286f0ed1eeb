package memory

import "testing"

// A client may reconnect while a reset is still closing other connections. It must not be reset again.
func TestResetSparesNewConnections(t *testing.T) {
	const open = 100
	var link Link
	connect := func() {
		if _, _, err := dial(t.Context(), &link); err != nil {
			t.Fatal(err)
		}
	}
	for range open {
		connect()
	}

	visited := 0
	link.each(func(*conn) {
		visited++
		if visited <= open {
			connect()
		}
	})
	if visited != open {
		t.Errorf("visited %d connections, want the %d that were open", visited, open)
	}
}
