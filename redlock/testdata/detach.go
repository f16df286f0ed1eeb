// Detach locks the key "report" on the nodes given as arguments, and prints a ticket for it. The
// record script compiles it against an earlier revision, whose command might not support tickets.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/quorumlock/quorumlock/redlock"
)

func main() {
	ctx := context.Background()
	locker, err := redlock.Dial(os.Args[1:], redlock.Config{Deployment: os.Getenv("REDLOCK_DEPLOYMENT")})
	if err != nil {
		log.Fatal(err)
	}
	defer locker.Close()
	lease, err := locker.Lock(ctx, "report")
	if err != nil {
		log.Fatal(err)
	}
	ticket, err := lease.Detach(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(ticket)
}
