// Command worker is a client process in a benchmark run. The peers command builds it once for each
// version of the library that it measures.
package main

import (
	"context"
	"log"
	"os"

	"github.com/quorumlock/quorumlock/integration/peers/benchrun"
)

func main() {
	log.SetFlags(0)
	if err := benchrun.Work(context.Background(), os.Stdin, os.Stdout); err != nil {
		log.Fatal(err)
	}
}
