package redlock_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/redlock"
)

// Create a locker from an existing go-redis client.
func ExampleNewUniversal() {
	client := redis.NewUniversalClient(&redis.UniversalOptions{Addrs: []string{startServer()}})
	defer client.Close()

	// If the master has replicas, also set Replicas.
	locker, err := redlock.NewUniversal(client, redlock.Config{MaxWait: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	defer locker.Close()

	err = locker.Do(context.Background(), "orders/42", func(context.Context, *redlock.Lease) error {
		fmt.Println("shipping order 42")
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: shipping order 42
}

// Create a locker for independent masters, using one go-redis client per master.
func ExampleNew() {
	var clients []*redis.Client
	for _, addr := range startServers() {
		client := redis.NewClient(&redis.Options{Addr: addr})
		defer client.Close()
		clients = append(clients, client)
	}

	locker, err := redlock.New(clients, redlock.Config{MaxWait: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	defer locker.Close()

	err = locker.Do(context.Background(), "orders/42", func(context.Context, *redlock.Lease) error {
		fmt.Println("shipping order 42")
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: shipping order 42
}

// Create a locker for independent masters from their addresses.
func ExampleDial() {
	addrs := startServers() // such as 10.0.0.1:6379, or rediss://user:password@10.0.0.1:6379
	locker, err := redlock.Dial(addrs, redlock.Config{MaxWait: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	defer locker.Close()

	err = locker.Do(context.Background(), "orders/42", func(context.Context, *redlock.Lease) error {
		fmt.Println("shipping order 42")
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: shipping order 42
}

// Wait for a lock with a timeout, and release it when the work is done.
func ExampleLocker_Lock() {
	ctx := context.Background()
	locker := dial()
	defer locker.Close()

	lease, err := locker.WithMaxWait(time.Minute).Lock(ctx, "orders/42")
	if err != nil {
		log.Fatal(err)
	}
	defer lease.Unlock(ctx) // Without this, the lease is renewed for as long as the process lives.

	work := lease.Context(ctx) // canceled if the lease is lost
	fmt.Println("holding", lease.Key(), work.Err())
	// Output: holding orders/42 <nil>
}

// In a test, mark a throwaway server as new, so that it grants locks without a restart wait.
func ExampleLocker_Init() {
	server, err := miniredis.Run()
	if err != nil {
		log.Fatal(err)
	}
	defer server.Close()

	cfg := redlock.Config{NodeTimeout: time.Minute} // tolerate slow test machines
	locker, err := redlock.Dial([]string{server.Addr()}, cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer locker.Close()

	ctx := context.Background()
	if err := locker.SkipRestartWait(ctx); err != nil { // Call it again after each flush.
		log.Fatal(err)
	}
	_, err = locker.TryLock(ctx, "orders/42")
	fmt.Println(err)
	// Output: <nil>
}

// startServer starts one in-memory node and returns its address.
func startServer() string {
	server, err := miniredis.Run()
	if err != nil {
		log.Fatal(err)
	}

	locker := dialAs("", []string{server.Addr()})
	defer locker.Close()
	if err := locker.SkipRestartWait(context.Background()); err != nil {
		log.Fatal(err)
	}
	return server.Addr()
}
