// Package parallel fans a call out to several nodes, so that it takes only as long as the slowest
// node.
package parallel

import "sync"

// Map calls do for each item in its own goroutine, waits for all calls, and returns their results in
// the order of items. The caller can therefore merge the results without a mutex.
func Map[T, R any](items []T, do func(T) R) []R {
	results := make([]R, len(items))
	var calls sync.WaitGroup
	for i, item := range items {
		calls.Go(func() { results[i] = do(item) })
	}
	calls.Wait()
	return results
}
