package grid

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/internal/memory"
)

// This file compares the keys on the nodes with the locks that the program believes it holds.

const (
	watchInterval = 50 * ms
	untilReleased = 24 * time.Hour // the length of a hold without an expiry
)

// keyWatch measures for how long the nodes and the program disagree about each key.
type keyWatch struct {
	masters  func() []*memory.Node
	stop     context.CancelFunc
	watching sync.WaitGroup

	mu   sync.Mutex // guards keys and everything that they refer to
	keys map[string]*watchedKey
}

type watchedKey struct {
	holds       []*hold
	stranded    time.Duration // locked without a holder
	unprotected time.Duration // free despite a holder
}

// hold is the time for which one caller relies on a key.
type hold struct {
	watch *keyWatch
	until time.Time
}

func watchKeys(ctx context.Context, masters func() []*memory.Node) *keyWatch {
	ctx, stop := context.WithCancel(ctx)
	w := &keyWatch{masters: masters, stop: stop, keys: make(map[string]*watchedKey)}

	w.watching.Go(func() {
		for ctx.Err() == nil {
			w.inspect()
			sleep(ctx, watchInterval)
		}
	})
	return w
}

// add starts watching key. The hold that it returns has not begun yet.
func (w *keyWatch) add(key string) *hold {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.keys[key] == nil {
		w.keys[key] = new(watchedKey)
	}
	h := &hold{watch: w}
	w.keys[key].holds = append(w.keys[key].holds, h)
	return h
}

// keepFor records that the caller relies on the key for d from now.
func (h *hold) keepFor(d time.Duration) {
	h.watch.mu.Lock()
	defer h.watch.mu.Unlock()
	h.until = time.Now().Add(d)
}

func (h *hold) end() { h.keepFor(0) }

// inspect attributes one interval to each key about which the nodes and the program disagree.
func (w *keyWatch) inspect() {
	masters := w.masters()
	copies := make(map[string]int)
	for _, server := range masters {
		for _, name := range server.Keys() {
			copies[name]++
		}
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	for name, key := range w.keys {
		isLocked := copies[name] > len(masters)/2
		isHeld := key.heldFor() > 0
		switch {
		case isLocked && !isHeld:
			key.stranded += watchInterval
		case isHeld && !isLocked:
			key.unprotected += watchInterval
		}
	}
}

// finish stops watching, and returns the longest times of any key. They include what follows if the keys
// are now left to expire.
func (w *keyWatch) finish() (stranded, unprotected time.Duration) {
	w.stop()
	w.watching.Wait()

	w.mu.Lock()
	defer w.mu.Unlock()
	for name, key := range w.keys {
		excess := lockedFor(w.masters(), name) - key.heldFor()
		stranded = max(stranded, key.stranded+max(0, excess))
		unprotected = max(unprotected, key.unprotected+max(0, -excess))
	}
	return stranded, unprotected
}

// heldFor returns for how much longer any caller relies on the key.
func (k *watchedKey) heldFor() (left time.Duration) {
	for _, h := range k.holds {
		left = max(left, time.Until(h.until))
	}
	return left
}

// lockedFor returns for how much longer a majority of the masters stores key.
func lockedFor(masters []*memory.Node, key string) time.Duration {
	var left []time.Duration
	for _, server := range masters {
		left = append(left, server.TTL(key))
	}

	slices.Sort(left)
	return left[len(left)/2]
}

// lock locks key through client, and keeps the scene's watch informed.
func (s *scene) lock(ctx context.Context, client Client, key string, retries Retries) (Mutex, error) {
	hold := s.keys.add(key)
	mutex, err := client.Lock(ctx, key, retries)
	if err != nil {
		return nil, err
	}

	expiry := cmp.Or(s.setup.expiry, untilReleased)
	hold.keepFor(expiry)
	return watchedMutex{mutex, hold, expiry}, nil
}

type watchedMutex struct {
	mutex  Mutex
	hold   *hold
	expiry time.Duration
}

// Extend counts the new expiry from the start of the call, as both libraries do.
func (m watchedMutex) Extend(ctx context.Context) error {
	began := time.Now()
	err := m.mutex.Extend(ctx)
	if err == nil {
		m.hold.keepFor(m.expiry - time.Since(began))
	}
	return err
}

func (m watchedMutex) Unlock(ctx context.Context) error {
	m.hold.end()
	return m.mutex.Unlock(ctx)
}
