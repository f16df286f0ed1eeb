// Gallery is a set of small services, each with one common locking bug and a fixed twin. The tests of
// redlock chaos run them to verify that it finds the bugs and passes the twins.
//
// It runs three instances of the chosen service, and exits with status 1 if they corrupted their
// storage. service.go contains the bugs.
package main

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"slices"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

const instances = 3

func main() {
	var s service
	flag.StringVar(&s.bug, "bug", "", fmt.Sprint("one of ", bugs))
	flag.BoolVar(&s.fixed, "fixed", false, "run the twin that does not have the bug")
	flag.DurationVar(&s.hold, "hold", 0, "how long the work under a lock takes; 0 means no such work")
	flag.TextVar(&s.mode, "mode", redlock.Fenced, "fenced or plain")
	flag.BoolVar(&s.storage.checksHeld, "check-held", false, "make the storage ask whether its caller holds the lock")
	flag.BoolVar(&s.totalOnly, "total-only", false, "check only that the final counter includes every confirmed increment")
	flag.DurationVar(&s.wait, "wait", 0, "how long skips-lock waits for the lock; 0 means one attempt")
	flag.BoolVar(&s.unfenced, "unfenced", false, "use no fencing tokens, so that a twin depends on its context alone")
	flag.IntVar(&s.count, "count", 0, "how many increments each instance must confirm within -for; 0 means as many as it can")
	flag.BoolVar(&s.elects, "leader", false, "also elect a leader")
	flag.DurationVar(&s.length, "for", 10*time.Second, "how long to run")
	flag.StringVar(&s.storage.path, "storage", "", "run only one instance, on this existing file")
	oneProcess := flag.Bool("one-process", false, "run all instances in this process, as a Go test would")
	flag.Parse()

	var err error
	switch {
	case !slices.Contains(bugs, s.bug):
		err = fmt.Errorf("-bug must be one of %v", bugs)
	case s.storage.path != "":
		err = s.run()
	default:
		err = runAll(s, *oneProcess)
	}
	if err != nil {
		log.Fatal(err)
	}
}

// runAll runs the instances on new storage, and then checks it.
func runAll(s service, oneProcess bool) error {
	f, err := os.CreateTemp("", "gallery-")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	defer f.Close()
	s.storage.path = f.Name()

	errs := make([]error, instances)
	var all sync.WaitGroup
	for i := range errs {
		run := s.run
		if !oneProcess {
			cmd := exec.Command(os.Args[0], append(slices.Clone(os.Args[1:]), "-storage", f.Name())...)
			cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
			run = cmd.Run
		}
		all.Go(func() { errs[i] = run() })
	}
	all.Wait()

	return errors.Join(append(errs, s.storage.check(s.totalOnly))...)
}
