package main

import (
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"
)

// restoreGuard keeps a second Ctrl-C from terminating chaos while the user's nodes are down.
type restoreGuard struct {
	mu   sync.Mutex // guards down
	down []string
}

// setDown implements [chaos.Config.Down].
func (g *restoreGuard) setDown(nodes []string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.down = nodes
}

func (g *restoreGuard) downNodes() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return strings.Join(g.down, ", ")
}

// start handles signals until stop is called. The first signal cancels the run as usual. While nodes are
// down, the second only names them, and it takes a third to exit.
func (g *restoreGuard) start(w io.Writer) (stop func()) {
	const echo = 200 * time.Millisecond // timeout(1) signals the process, and then its whole group
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM)
	if !signal.Ignored(os.Interrupt) {
		signal.Notify(signals, os.Interrupt)
	}

	var handler sync.WaitGroup
	handler.Go(func() {
		var count int
		var last time.Time
		for received := range signals {
			if time.Since(last) < echo {
				continue
			}
			count++
			last = time.Now()
			g.handle(w, received, count)
		}
	})

	return func() {
		signal.Stop(signals)
		close(signals)
		handler.Wait()
	}
}

// handle responds to the latest of count signals.
func (g *restoreGuard) handle(w io.Writer, received os.Signal, count int) {
	say := func(text string) { fmt.Fprint(w, entry("redlock: chaos:", plain, text)) }

	switch down := g.downNodes(); {
	case count == 1 && down == "":
	case count == 1:
		say("restoring " + down + " before exiting")
	case count == 2 && down != "":
		say("still restoring " + down + "; interrupt again to give up")
	default:
		if down != "" {
			say("gave up: you must restart or unpause " + down + " yourself")
		}
		os.Exit(128 + int(received.(syscall.Signal)))
	}
}
