package memory

import (
	"sync"
	"time"
)

// CPU models a server's single thread, which works in order of arrival. The zero CPU is idle. It is
// safe for concurrent use.
type CPU struct {
	mu     sync.Mutex
	freeAt time.Time // guarded by mu; when all queued work will be done
}

// Queue adds work, and returns how long it will take until that work is done.
func (c *CPU) Queue(work time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	wait := max(0, time.Until(c.freeAt)) + work
	c.freeAt = time.Now().Add(wait)
	return wait
}
