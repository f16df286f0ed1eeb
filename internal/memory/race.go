//go:build race

package memory

import "runtime"

// Under the race detector, Go 1.26 crashes when two goroutines of one testing/synctest bubble fire
// timers on two cores at the same moment ("SIGSEGV" in __sanitizer::StackDepotBase::Put, or
// "ThreadSanitizer: CHECK failed"). Running on a single core avoids the crash.
func init() { runtime.GOMAXPROCS(1) }
