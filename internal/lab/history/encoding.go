package history

import (
	"encoding/binary"
	"time"
)

// This file encodes a batch of attempts for the process that wrote it. Each check decodes all of them, which
// takes twice as long with encoding/gob.

func encodeAttempts(attempts []Attempt) []byte {
	var e encoder
	e.number(int64(len(attempts)))
	for _, a := range attempts {
		e.number(int64(a.Client))
		e.number(int64(a.Process))
		e.texts(a.Keys)
		e.number(int64(a.Limit))
		e.number(int64(a.Slot))
		e.flag(a.Wait)
		e.flag(a.Own)
		e.flag(a.Shared)
		e.flag(a.Spread)
		e.number(int64(a.Called))
		e.number(int64(a.Returned))
		e.text(a.Error)
		e.number(int64(a.Ticket.From))
		e.number(int64(a.Ticket.Until))
		e.text(a.Owner)
		e.number(int64(a.Fence))
		e.number(int64(a.Trusted))
		e.number(int64(a.Ended))
		e.flag(a.Lost)
		e.number(int64(a.Seen))
		e.number(int64(a.TTL))
	}
	return e.data
}

// decodeAttempts decodes a result of encodeAttempts. It may panic on any other data.
func decodeAttempts(data []byte) []Attempt {
	d := decoder{data: data}
	attempts := make([]Attempt, d.number())
	for i := range attempts {
		a := &attempts[i]
		a.Client = int(d.number())
		a.Process = int(d.number())
		a.Keys = d.texts()
		a.Limit = int(d.number())
		a.Slot = int(d.number())
		a.Wait = d.flag()
		a.Own = d.flag()
		a.Shared = d.flag()
		a.Spread = d.flag()
		a.Called = time.Duration(d.number())
		a.Returned = time.Duration(d.number())
		a.Error = d.text()
		a.Ticket.From = time.Duration(d.number())
		a.Ticket.Until = time.Duration(d.number())
		a.Owner = d.text()
		a.Fence = uint64(d.number())
		a.Trusted = time.Duration(d.number())
		a.Ended = time.Duration(d.number())
		a.Lost = d.flag()
		a.Seen = time.Duration(d.number())
		a.TTL = time.Duration(d.number())
	}
	return attempts
}

type encoder struct{ data []byte }

func (e *encoder) number(n int64) { e.data = binary.AppendUvarint(e.data, uint64(n)) }

func (e *encoder) flag(set bool) {
	if set {
		e.number(1)
	} else {
		e.number(0)
	}
}

func (e *encoder) text(s string) {
	e.number(int64(len(s)))
	e.data = append(e.data, s...)
}

func (e *encoder) texts(all []string) {
	e.number(int64(len(all)))
	for _, s := range all {
		e.text(s)
	}
}

type decoder struct {
	data []byte
	next int
}

func (d *decoder) number() int64 {
	n, size := binary.Uvarint(d.data[d.next:])
	d.next += size
	return int64(n)
}

func (d *decoder) flag() bool { return d.number() != 0 }

func (d *decoder) text() string {
	size := int(d.number())
	d.next += size
	return string(d.data[d.next-size : d.next])
}

func (d *decoder) texts() []string {
	all := make([]string, d.number())
	for i := range all {
		all[i] = d.text()
	}
	return all
}
