package redlock

// waiterList is an intrusive doubly linked list of waiters, in arrival order. The links live in the
// waiters themselves, so joining a queue does not allocate. The zero value is an empty list.
type waiterList struct{ first, last *waiter }

// waiterLinks holds a waiter's links in its waiterList.
type waiterLinks struct{ ahead, behind *waiter }

func (l *waiterList) isEmpty() bool { return l.first == nil }

// has reports whether w is in the list. w must not be in another list.
func (l *waiterList) has(w *waiter) bool { return l.first == w || w.ahead != nil }

func (l *waiterList) pushBack(w *waiter) {
	w.ahead = l.last
	if l.last != nil {
		l.last.behind = w
	} else {
		l.first = w
	}
	l.last = w
}

func (l *waiterList) remove(w *waiter) {
	if w.ahead != nil {
		w.ahead.behind = w.behind
	} else {
		l.first = w.behind
	}
	if w.behind != nil {
		w.behind.ahead = w.ahead
	} else {
		l.last = w.ahead
	}
	w.waiterLinks = waiterLinks{}
}

// maxScanned limits how many waiters are examined when handing off or sharing a lease. The scan
// holds the core's mu, so it must be short.
const maxScanned = 1024

// foremost yields the first maxScanned waiters in order. The caller may remove the current one.
func (l *waiterList) foremost(yield func(*waiter) bool) {
	next := l.first
	for scanned := 0; next != nil && scanned < maxScanned; scanned++ {
		w := next
		next = w.behind
		if !yield(w) {
			return
		}
	}
}
