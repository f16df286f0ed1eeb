package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/rogpeppe/go-internal/testscript"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// bedsKey is where a script keeps its nodes.
type bedsKey struct{}

// startNodes N [KIND] starts N nodes, in memory by default. It sets REDLOCK_ADDRS to all their
// addresses, and NODE0, NODE1, … to one each.
func startNodes(ts *testscript.TestScript, neg bool, args []string) {
	args = append(args, string(testbed.Embedded))
	count, err := strconv.Atoi(args[0])
	if neg || err != nil {
		ts.Fatalf("usage: nodes N [KIND]")
	}
	c, err := testbed.Start(context.Background(), testbed.Spec{Kind: testbed.Kind(args[1]), Nodes: count})
	ts.Check(err)
	ts.Defer(func() { ts.Check(c.Close()) })
	ts.Setenv("REDLOCK_ADDRS", strings.Join(c.Addrs(), ","))
	for i, addr := range c.Addrs() {
		ts.Setenv("NODE"+strconv.Itoa(i), addr)
	}
	started(ts)[0] = c
}

// downNode INDEX: kills the node.
func downNode(ts *testscript.TestScript, neg bool, args []string) {
	i, err := strconv.Atoi(strings.Join(args, ""))
	if neg || err != nil {
		ts.Fatalf("usage: down INDEX")
	}
	ts.Check(started(ts)[0].Nodes()[i].Kill(context.Background()))
}

// tellNode INDEX COMMAND...: runs a Redis command on the node.
func tellNode(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: tell INDEX COMMAND...")
	}
	i, err := strconv.Atoi(args[0])
	ts.Check(err)
	client := redis.NewClient(&redis.Options{Addr: started(ts)[0].Addrs()[i], DisableIdentity: true})
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	var command []any
	for _, arg := range args[1:] {
		command = append(command, arg)
	}
	if err := client.Do(ctx, command...).Err(); err != nil {
		ts.Fatalf("%v: %v", args, err)
	}
}

// codeOf CODE COMMAND...: checks the command's exit code, as a shell would report it.
func codeOf(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: code CODE COMMAND...")
	}
	got := "0"
	if err := ts.Exec(args[1], args[2:]...); err != nil {
		got = strings.TrimPrefix(fmt.Sprint(err), "exit status ")
		if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.Sys().(syscall.WaitStatus).Signaled() {
			got = strconv.Itoa(128 + int(exit.Sys().(syscall.WaitStatus).Signal()))
		}
	}
	if got != args[0] {
		ts.Fatalf("got exit code %s, want %s", got, args[0])
	}
}

// holdKey KEY: another client holds the key until the end of the script.
func holdKey(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: held KEY")
	}
	locker, err := redlock.Dial(strings.Split(ts.Getenv("REDLOCK_ADDRS"), ","), redlock.Config{})
	ts.Check(err)
	ts.Defer(func() { _ = locker.Close() })
	_, err = locker.Lock(context.Background(), args[0])
	ts.Check(err)
}

// started returns the slot that holds the script's nodes.
func started(ts *testscript.TestScript) []*testbed.Bed {
	return ts.Value(bedsKey{}).([]*testbed.Bed)
}
