package parallel

import "sync"

// Group tracks goroutines. Unlike with [sync.WaitGroup], Go may be called at any time, even while
// Wait is returning, so timers that fire during shutdown need no coordination. The zero value is
// ready to use.
type Group struct {
	mu      sync.Mutex
	running int           // guarded by mu
	idle    chan struct{} // guarded by mu; closed when running drops to 0; nil if nobody waits
}

// Go calls f in a new goroutine.
func (g *Group) Go(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.running++
	go func() {
		defer g.done()
		f()
	}()
}

func (g *Group) done() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.running--
	if g.running == 0 && g.idle != nil {
		close(g.idle)
		g.idle = nil
	}
}

// Wait blocks until none of the group's goroutines is running.
func (g *Group) Wait() {
	g.mu.Lock()
	if g.running == 0 {
		g.mu.Unlock()
		return
	}
	if g.idle == nil {
		g.idle = make(chan struct{})
	}
	idle := g.idle
	g.mu.Unlock()
	<-idle
}
