package redlock

// recent remembers hints about the keys that a process has used last, in bounded memory. The zero recent is empty.
type recent[K comparable, V any] struct {
	newer, older map[K]V // when newer is full, it replaces older
}

// maxRecent is how many other keys may be stored before one is forgotten.
const maxRecent = 1024

func (r *recent[K, V]) put(key K, value V) {
	if len(r.newer) >= maxRecent {
		clear(r.older)
		r.newer, r.older = r.older, r.newer
	}
	if r.newer == nil {
		r.newer = make(map[K]V)
	}
	r.newer[key] = value
}

// get returns the zero V for an unknown key.
func (r *recent[K, V]) get(key K) V {
	if value, ok := r.newer[key]; ok {
		return value
	}
	return r.older[key]
}
