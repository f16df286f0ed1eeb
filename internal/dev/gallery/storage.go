package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"syscall"

	"github.com/quorumlock/quorumlock/redlock"
)

var errStale = errors.New("storage rejected a stale fencing token")

// storage stands in for a database.
type storage struct {
	path       string
	checksHeld bool // it calls redlock.CheckHeld on every access
}

// record is everything that the storage contains.
type record struct {
	counter   uint64
	token     uint64 // the highest fencing token that accessed the counter
	writes    uint64 // how many increments the storage accepted
	confirmed uint64 // how many increments were reported as successful
	term      uint64 // the highest term in which a leader acted
	deposed   uint64 // how many times a leader acted after its successor
}

func (r *record) write(counter uint64) {
	r.counter = counter
	r.writes++
}

// update changes the record atomically, like one SQL statement.
func (s storage) update(change func(*record)) {
	f, err := os.OpenFile(s.path, os.O_RDWR, 0)
	if err == nil {
		err = syscall.Flock(int(f.Fd()), syscall.LOCK_EX)
	}
	if err != nil {
		log.Fatal(err)
	}
	defer f.Close()

	var r record
	_, _ = fmt.Fscan(f, &r.counter, &r.token, &r.writes, &r.confirmed, &r.term, &r.deposed) // a new file is empty
	change(&r)
	line := fmt.Sprintln(r.counter, r.token, r.writes, r.confirmed, r.term, r.deposed)
	if _, err := f.WriteAt(fmt.Appendf(nil, "%-120s", line), 0); err != nil {
		log.Fatal(err)
	}
}

// access uses the counter, unless a higher fencing token has already done so. A token of 0 skips that
// check. If it finds that its caller never had the lock, or has released it, the process exits.
func (s storage) access(ctx context.Context, token uint64, use func(*record)) (err error) {
	if err := redlock.CheckHeld(ctx, counterKey); s.checksHeld && errors.Is(err, redlock.ErrUnlocked) {
		log.Fatal("corrupted: ", err)
	} else if s.checksHeld && err != nil {
		return err
	}

	s.update(func(r *record) {
		if token != 0 && token < r.token {
			err = errStale
			return
		}
		r.token = max(r.token, token)
		use(r)
	})
	return err
}

// check returns an error if an increment was lost, or if two leaders acted at the same time.
//
// If totalOnly is set, it ignores writes that were not confirmed, as the service's clients would. A stale
// write then shows only if it undoes a confirmed increment, and no rival overwrites it.
func (s storage) check(totalOnly bool) (err error) {
	s.update(func(r *record) {
		fmt.Printf("%d increments were written and %d confirmed, and the counter is %d\n", r.writes, r.confirmed, r.counter)
		want := r.confirmed
		if !totalOnly {
			want = max(want, r.writes)
		}
		switch {
		case r.counter < want:
			err = fmt.Errorf("corrupted: lost %d of the increments", want-r.counter)
		case r.deposed > 0:
			err = fmt.Errorf("corrupted: a deposed leader acted %d times", r.deposed)
		}
	})
	return err
}
