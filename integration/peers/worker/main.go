// Command worker is the process of one turn. The command peers compiles it with each version of the
// library that it measures.
package main

import (
	"context"
	"log"
	"os"

	"github.com/quorumlock/quorumlock/integration/peers/turn"
)

func main() {
	log.SetFlags(0)
	if err := turn.Work(context.Background(), os.Stdin, os.Stdout); err != nil {
		log.Fatal(err)
	}
}
