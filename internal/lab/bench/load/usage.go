package load

import (
	"runtime"
	"runtime/metrics"
	"syscall"
	"time"
)

// ProcessorTime returns this process's total CPU time.
func ProcessorTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // fails only on invalid arguments
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// Memory returns the number of bytes that the Go runtime has obtained from the OS and not released.
func Memory() uint64 {
	samples := []metrics.Sample{
		{Name: "/memory/classes/total:bytes"},
		{Name: "/memory/classes/heap/released:bytes"},
	}
	metrics.Read(samples)
	return samples[0].Value.Uint64() - samples[1].Value.Uint64()
}

// Allocations returns the number of heap allocations in this process so far. It briefly stops the
// world.
func Allocations() uint64 {
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return stats.Mallocs
}
