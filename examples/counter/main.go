// Counter is a small service that increments a number in a file while it holds a lock. It loses
// updates when a holder is paused, unless -fencing makes the storage check fencing tokens.
// See docs/chaos.md.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

func main() {
	path := flag.String("file", "counter", "file that stores the counter")
	fencing := flag.Bool("fencing", false, "make the storage reject stale fencing tokens")
	length := flag.Duration("for", 10*time.Second, "how long to run")
	flag.Parse()

	locker, err := redlock.DialEnv(redlock.Config{MaxWait: 5 * time.Second})
	if err != nil {
		log.Fatal(err)
	}
	defer locker.Close()

	counter := storage{path: *path, fencing: *fencing}
	deadline := time.Now().Add(*length)
	for time.Now().Before(deadline) {
		err := locker.Do(context.Background(), "counter", func(_ context.Context, lease *redlock.Lease) error {
			return increment(counter, lease.Fence())
		})
		if err != nil {
			log.Print(err)
		}
	}
}

// increment reads the counter and writes it back. Both accesses carry the lease's fencing token.
func increment(counter storage, token uint64) error {
	n, err := counter.read(token)
	if err != nil {
		return err
	}

	time.Sleep(time.Second) // the work, during which the lease may expire

	if err := counter.write(token, n+1); err != nil {
		return err
	}
	fmt.Println("wrote", n+1)
	return nil
}
