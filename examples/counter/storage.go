package main

import (
	"errors"
	"fmt"
	"os"
	"syscall"
)

var errStale = errors.New("storage rejected a stale fencing token")

// storage stands in for a database. Its file contains the value and the highest fencing token seen.
type storage struct {
	path    string
	fencing bool
}

func (s storage) read(token uint64) (value int, err error) {
	err = s.access(token, func(stored *int) { value = *stored })
	return value, err
}

func (s storage) write(token uint64, value int) error {
	return s.access(token, func(stored *int) { *stored = value })
}

// access is atomic, like one SQL statement. Reads record their token too, so that a previous holder
// cannot write between the current holder's read and write.
func (s storage) access(token uint64, use func(value *int)) error {
	f, err := os.OpenFile(s.path, os.O_RDWR|os.O_CREATE, 0o666)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		return err
	}

	var value int
	var highest uint64
	_, _ = fmt.Fscan(f, &value, &highest) // a new file is empty
	if s.fencing && token < highest {
		return errStale
	}

	use(&value)
	_, err = f.WriteAt(fmt.Appendf(nil, "%-20d %-20d\n", value, max(token, highest)), 0)
	return err
}
