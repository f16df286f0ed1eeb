package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/fencing"
)

// This file follows the upgrade steps that change a program's code, beside clients of the last release.

// A program that has taken the library's steps shares keys, jobs and tickets with the last release.
func TestUpgradeStepsOfAProgram(t *testing.T) {
	u := startUpgrade(t, lastRelease(t))
	t.Parallel()
	ctx := t.Context()
	release := u.hold(u.earlier, "held")

	// Config.TLS needs the node's TLS port.
	secured := u.machines[3]
	u.addTLSPort(u.nodes[0], secured)
	cfg := usual
	cfg.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	cfg.TLS.RootCAs.AppendCertsFromPEM([]byte(read(t, u.path("ca.crt"))))
	if _, err := redlock.Dial([]string{u.url(u.nodes[0])}, cfg); err == nil {
		t.Error("Dial accepts Config.TLS with a redis:// address")
	}
	l := dial(t, []string{"locks:PASSWORD@" + secured.addr()}, cfg)
	testutil.Must(t, l.Init(ctx))
	if _, err := l.TryLock(ctx, "orders/held"); !errors.Is(err, redlock.ErrHeld) {
		t.Errorf("TryLock of the old client's key = %v, want ErrHeld", err)
	}

	// A duration needs its unit.
	testutil.Must(t, l.Once(ctx, "orders/job", 600*time.Second, func(context.Context) error { return nil }))
	u.exits(75, "redlock run --at-least 10m orders/job -- true")

	ticket := strings.TrimSpace(u.exits(0, "redlock lock --for 1h orders/ticket 2>/dev/null"))
	if _, err := l.UnlockTicket(ctx, ticket); err != nil {
		t.Errorf("UnlockTicket of the old client's ticket = %v, want nil", err)
	}

	// The user of the data may use a script's additional key.
	u.wantOutput(read(t, "../CHANGELOG.md"), "`~{account/7}:fence*`")
	u.nodes[0].must("ACL", "SETUSER", "data", "on", ">secret", "+@all", "~account/7", "~{account/7}:fence*")
	data := redis.NewClient(&redis.Options{Addr: u.nodes[0].addr(), Username: "data", Password: "secret"})
	defer data.Close()
	deposit := fencing.NewScript("return redis.call('INCRBY', KEYS[1], 100)")
	testutil.Must(t, deposit.Run(ctx, data, 1, []string{"account/7"}).Err())

	// Close comes after the function, and frees the key for the old client.
	release()
	testutil.Must(t, l.Do(ctx, "orders/held", func(context.Context, *redlock.Lease) error {
		u.exits(75, "redlock run --no-wait orders/held -- true")
		return nil
	}))
	testutil.Must(t, l.Close())
	u.exits(0, "redlock run --no-wait orders/held -- true")
}

// A cluster client is accepted once its Dialer has moved to the options, and then sees the old client's lock.
func TestUpgradeOfAClusterClient(t *testing.T) {
	earlier := lastRelease(t)
	t.Parallel()
	server := oneShard(t).Origin
	addrs := []string{"redis://" + server + "?cluster=true"}
	ready(t, addrs, usual)
	holder := holdBy(t, earlier, addrs, "orders/held")
	holder.fence(t)

	dialer := new(net.Dialer).DialContext
	before := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{server}, NewClient: func(o *redis.Options) *redis.Client {
		o.Dialer = dialer
		return redis.NewClient(o)
	}})
	defer before.Close()
	if _, err := redlock.NewCluster(before, usual); err == nil {
		t.Error("NewCluster accepts a client that sets its Dialer in NewClient")
	}

	after := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{server}, Dialer: dialer})
	defer after.Close()
	l, err := redlock.NewCluster(after, usual)
	testutil.Must(t, err)
	defer l.Close()
	_, err = l.TryLock(t.Context(), "orders/held")
	wantErr(t, err, redlock.ErrHeld)

	testutil.Must(t, holder.input.Close())
	unlock(t, lock(t, l, "orders/held"))
}

// Schedulers of the two releases lead in turn, and a follower runs no job until the leader has stopped.
func TestUpgradeOfAnElector(t *testing.T) {
	u := startUpgrade(t, lastRelease(t))
	u.wantOutput(read(t, "../CHANGELOG.md"), "Pass it to `gocron.WithDistributedLocker`")
	source := read(t, "testdata/scheduler/main.go")
	testutil.Must(t, u.build("old", u.unpackLastRelease(), source))
	u.wantOutput(fmt.Sprint(u.build("new", "..", source)), "does not implement gocron.Elector")
	testutil.Must(t, u.build("new", "..", strings.Replace(source, "WithDistributedElector", "WithDistributedLocker", 1)))
	t.Parallel()

	turns := []string{"old", "new", "old"}
	stopLeader := u.startScheduler(turns[0])
	u.awaitRuns(turns[0])
	for i, follower := range turns[1:] {
		stopFollower := u.startScheduler(follower)
		u.awaitRuns(turns[i])
		stopLeader()
		u.awaitRuns(follower)
		stopLeader = stopFollower
	}
	stopLeader()

	if got := slices.Compact(strings.Fields(read(t, u.path("runs")))); !slices.Equal(got, turns) {
		t.Errorf("the schedulers ran the job in the order %q, want %q", got, turns)
	}
}

// unpackLastRelease returns a directory with the source of the release in .ci/released.
func (u *upgrade) unpackLastRelease() string {
	dir := u.t.TempDir()
	unpack := exec.Command("sh", "-c", `git archive "$(cat .ci/released)" | tar -x -C "$0"`, dir)
	unpack.Dir = ".."
	if out, err := unpack.CombinedOutput(); err != nil {
		u.t.Fatalf("unpacking the last release: %v: %s", err, out)
	}
	return dir
}

// build compiles a program against the modules of a checkout, and saves it under name in the shell's directory.
func (u *upgrade) build(name, checkout, source string) error {
	write(u.t, u.path(name+".go"), source)
	if out, err := exec.Command("go", "-C", checkout, "build", "-o", u.path(name), u.path(name+".go")).CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// startScheduler starts a program that was built from testdata/scheduler. It adds its name to the file "runs" for
// each run of its job.
func (u *upgrade) startScheduler(name string) (stop func()) {
	scheduler := u.shell(u.t.Context(), "exec ./NAME NAME >>runs", "NAME", name)
	var output testutil.Buffer
	scheduler.Stderr = &output
	testutil.Must(u.t, scheduler.Start())
	testutil.Until(u.t, "the "+name+" scheduler", func() bool { return strings.Contains(output.String(), "started") })

	return func() {
		if err := errors.Join(scheduler.Process.Signal(syscall.SIGTERM), scheduler.Wait()); err != nil {
			u.t.Errorf("the %s scheduler has failed: %v: %s", name, err, &output)
		}
	}
}

// awaitRuns waits until a scheduler has run its job ten more times.
func (u *upgrade) awaitRuns(name string) {
	runs := func() int { return strings.Count(read(u.t, u.path("runs")), name) }
	want := runs() + 10
	testutil.Until(u.t, "runs of the "+name+" scheduler", func() bool { return runs() >= want })
}
