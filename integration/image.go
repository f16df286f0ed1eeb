// Command integration obtains the Redis image used by the tests in this directory, and prints its
// name to stdout. Progress goes to stderr. See testbed.Image for how the image is chosen.
//
// The tests run the lock against real Redis servers. They kill containers, and inject network and
// clock faults into redis-server processes.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

func main() {
	log.SetFlags(0)
	log.SetPrefix("image: ")
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	name, err := testbed.Image(ctx, true, log.Printf)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(name)
}
