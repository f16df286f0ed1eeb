// Package certmagiclock lets several hosts manage the same certificates with
// github.com/caddyserver/certmagic, as Caddy does, while one of them obtains each.
//
//	certmagic.Default.Storage = certmagiclock.New(storage, locker)
package certmagiclock

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/caddyserver/certmagic"

	"github.com/quorumlock/quorumlock/redlock"
)

const keyPrefix = "certmagic/"

// Storage is a [certmagic.Storage], [certmagic.TryLocker] and [certmagic.LockLeaseRenewer] with the
// locks of this library. The locks of the storage that it wraps are never used.
//
// Package fmt, JSON and loggers show it as [Storage.String] does, without the fields of the wrapped
// storage, which may have a password.
type Storage struct {
	certmagic.Storage
	locker *redlock.Locker
	held   *leases
}

// New returns a storage that keeps its files in storage, which all hosts share, and locks by l.
func New(storage certmagic.Storage, l *redlock.Locker) *Storage {
	return &Storage{Storage: storage, locker: l, held: &leases{}}
}

// Lock implements [certmagic.Locker].
func (s *Storage) Lock(ctx context.Context, name string) error {
	lease, err := s.locker.Lock(ctx, keyPrefix+name)
	if err != nil {
		return err
	}
	s.held.add(lease)
	return nil
}

// TryLock implements [certmagic.TryLocker].
func (s *Storage) TryLock(ctx context.Context, name string) (bool, error) {
	lease, err := s.locker.TryLock(ctx, keyPrefix+name)
	switch {
	case errors.Is(err, redlock.ErrHeld):
		return false, nil
	case err != nil:
		return false, err
	}
	s.held.add(lease)
	return true, nil
}

// RenewLockLease implements [certmagic.LockLeaseRenewer]. certmagic keeps a lock while it tries to
// get a certificate, for up to 30 days, and calls RenewLockLease before each try. If the lease was
// lost meanwhile, RenewLockLease waits for the lock again. The duration does not matter, because
// leases are extended in the background.
func (s *Storage) RenewLockLease(ctx context.Context, name string, _ time.Duration) error {
	key := keyPrefix + name
	if s.held.lasts(key) {
		return nil
	}
	// Taken out before the wait: otherwise another caller's Unlock would take it for its own, and
	// leave the key locked.
	lost := s.held.take(key)
	if lost == nil {
		return notLocked(name)
	}
	err := s.Lock(ctx, name)
	if err != nil {
		s.held.add(lost) // for the caller's Unlock
	}
	return err
}

// Unlock implements [certmagic.Locker]. It returns nil if the lease was lost: nothing is left to
// release. If a caller on this host has lost the lock on name, and another one has got it, name
// stays locked until both have called Unlock.
func (s *Storage) Unlock(ctx context.Context, name string) error {
	lease := s.held.take(keyPrefix + name)
	if lease == nil {
		return notLocked(name)
	}
	err := lease.Unlock(ctx)
	if errors.Is(err, redlock.ErrLost) || errors.Is(err, redlock.ErrUnlocked) { // by Locker.Close
		return nil
	}
	return err
}

func notLocked(name string) error { return fmt.Errorf("certmagiclock: %q is not locked", name) }

// String names the wrapped storage by its own String method, or else by its type.
func (s Storage) String() string {
	if named, ok := s.Storage.(fmt.Stringer); ok {
		return "certmagiclock:" + named.String()
	}
	return fmt.Sprintf("certmagiclock:%T", s.Storage)
}

// Format implements [fmt.Formatter], so that every verb prints [Storage.String].
func (s Storage) Format(f fmt.State, verb rune) {
	if verb != 'q' {
		verb = 's'
	}
	_, _ = fmt.Fprintf(f, fmt.FormatString(f, verb), s.String())
}

// MarshalJSON implements [json.Marshaler]. It returns [Storage.String], as a JSON string.
func (s Storage) MarshalJSON() ([]byte, error) { return json.Marshal(s.String()) }

// leases are those for which Unlock was not called yet. Of several on one key, all but one are
// lost. It is safe for concurrent use.
type leases struct {
	mu  sync.Mutex
	all []*redlock.Lease // guarded by mu
}

func (l *leases) add(lease *redlock.Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.all = append(l.all, lease)
}

// lasts reports whether a lease on key is still held.
func (l *leases) lasts(key string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.ContainsFunc(l.all, func(s *redlock.Lease) bool { return s.Key() == key && s.Left() > 0 })
}

// take removes a lease on key and returns it, or nil if there is none. Which caller asks is not
// known. So a lease that is held goes last, and lasts until all callers are done.
func (l *leases) take(key string) *redlock.Lease {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := slices.IndexFunc(l.all, func(s *redlock.Lease) bool { return s.Key() == key && s.Left() == 0 })
	if i < 0 {
		i = slices.IndexFunc(l.all, func(s *redlock.Lease) bool { return s.Key() == key })
	}
	if i < 0 {
		return nil
	}
	lease := l.all[i]
	l.all = slices.Delete(l.all, i, i+1)
	return lease
}
