package tap

// AwaitsRelease reports whether a call to [Tap.StallRelease] is waiting.
func (t *Tap) AwaitsRelease() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.stalls) > 0
}
