// Scheduler uses gocronlock's Elector as the last release's manual shows. It prints its argument whenever it runs
// its job. TestUpgradeOfAnElector builds it with that release, and then upgrades it.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/go-co-op/gocron/v2"

	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/gocronlock"
)

func main() {
	locker, err := redlock.DialEnv(redlock.Config{NodeTimeout: 5 * time.Second})
	if err != nil {
		log.Fatal(err)
	}
	elector := gocronlock.NewElector(context.Background(), locker, "orders/scheduler")
	scheduler, err := gocron.NewScheduler(gocron.WithDistributedElector(elector))
	if err != nil {
		log.Fatal(err)
	}
	job := gocron.NewTask(func() { fmt.Println(os.Args[1]) })
	if _, err := scheduler.NewJob(gocron.DurationJob(50*time.Millisecond), job); err != nil {
		log.Fatal(err)
	}

	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	scheduler.Start()
	log.Print("started")
	<-stopped.Done()
	if err := errors.Join(scheduler.Shutdown(), locker.Close()); err != nil {
		log.Fatal(err)
	}
}
