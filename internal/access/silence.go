package access

import (
	"context"
	"sync"
)

// This file tells a dial's caller that no TLS handshake is being answered.

type onSilenceKey struct{}

// OnSilence returns a context for a dial that calls f if the server does not answer a TLS handshake in
// time. The handshake continues. f may be nil.
func OnSilence(ctx context.Context, f func()) context.Context {
	return context.WithValue(ctx, onSilenceKey{}, f)
}

// anyOf is a set of dials of which one is enough. It calls the function from [OnSilence] only when at least
// one dial is silent and all others have failed. It is safe for concurrent use.
type anyOf struct {
	onSilence func()

	mu      sync.Mutex // guards the fields below
	hopeful int        // the dials that have succeeded, or are neither silent nor failed
	silent  int        // the pending dials that are silent
}

// newAnyOf returns a set of count dials, which belong to the dial that has the context ctx.
func newAnyOf(ctx context.Context, count int) *anyOf {
	f, _ := ctx.Value(onSilenceKey{}).(func())
	return &anyOf{onSilence: f, hopeful: count}
}

// Add returns the context for one of the dials, and a function to call when that dial has ended.
func (a *anyOf) Add(ctx context.Context) (_ context.Context, onResult func(succeeded bool)) {
	countedIn := &a.hopeful
	moveTo := func(counter *int) {
		a.mu.Lock()
		defer a.mu.Unlock()
		if countedIn == nil {
			return
		}
		*countedIn--
		countedIn = counter
		if counter != nil {
			*counter++
		}
		if a.hopeful == 0 && a.silent > 0 && a.onSilence != nil {
			a.onSilence()
		}
	}
	return OnSilence(ctx, func() { moveTo(&a.silent) }), func(succeeded bool) {
		if succeeded {
			moveTo(&a.hopeful)
		} else {
			moveTo(nil)
		}
	}
}
