package failover

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file tests the state that a killed command leaves behind, before Sentinel's failover-timeout has passed.

// With one replica, the new master can renew leases only once the old master replicates from it.
func TestKilledCommandKeepsLeases(t *testing.T) {
	w, _ := pairWorld(t)
	u := w.startUsers(5, 250*time.Millisecond)
	w.killCommandAt(Moved)
	time.Sleep(3 * time.Second)
	f, _ := u.takeFigures()
	t.Log(f)
	if f.leasesLost > 0 {
		t.Errorf("lost %d leases", f.leasesLost)
	}
}

// Sentinel may promote the old master if the new one fails, so the old master must not fall behind.
func TestKilledCommandThenCrashKeepsWrites(t *testing.T) {
	w, c := pairWorld(t)
	w.killCommandAt(Moved)
	w.eventually("the Sentinels have settled", func() error { return w.survey().CheckSettled() })
	w.command(c.next, "SET", "acknowledged", 1)
	time.Sleep(2 * time.Second)
	w.kill(c.next)
	w.eventually("there is one master", w.checkOneMaster)
	if found, err := c.old.Command(t.Context(), "EXISTS", "acknowledged").Int(); found != 1 {
		t.Errorf("a write that was acknowledged 2s before the crash is lost (%v)", err)
	}
}

// The old master restarts as a replica, so it accepts no writes from clients that the Sentinels still send to it.
func TestKilledCommandThenRestartKeepsWrites(t *testing.T) {
	w := newWorld(t, quick)
	c := w.cast()
	wantWrites := w.startWrites(w.bed.Sentinels())
	w.killCommandAt(Moved)
	if err := errors.Join(c.old.Kill(t.Context()), c.old.Start(t.Context(), testbed.Keep)); err != nil {
		t.Fatal(err)
	}
	if w.state(c.old).master {
		t.Error("the old master has restarted as a master")
	}
	w.eventually("there is one master", w.checkOneMaster)
	wantWrites()
}

// The old master's clients are disconnected along with the demotion, and its role is saved along with the move.
func TestKilledCommandStrandsNoClient(t *testing.T) {
	t.Parallel()
	for _, step := range []Step{Stopped, Moved} {
		t.Run(string(step), func(t *testing.T) {
			w := newWorld(t, quick)
			c := w.cast()
			idle := connect(w.group.Server(c.old.Addr()), time.Minute)
			defer idle.close()
			if err := idle.pinned.Ping(t.Context()).Err(); err != nil {
				t.Fatal(err)
			}
			w.killCommandAt(step)
			if idle.pinned.Ping(t.Context()).Err() == nil {
				t.Error("a client is still connected to the old master")
			}
			log, _ := c.old.Log(t.Context())
			if saved := strings.Contains(log, "CONFIG REWRITE executed"); saved != (step == Moved) {
				t.Errorf("the old master has saved its role: %v", saved)
			}
		})
	}
}

// killCommandAt runs a failover in another process, and kills that process after a step.
func (w *world) killCommandAt(at Step) {
	w.Helper()
	command := exec.CommandContext(w.Context(), os.Args[0])
	command.Env = append(os.Environ(), fmt.Sprint(commandVariable, "=", at, " ", w.bed.AdminAddrs()[0]))
	input, _ := command.StdinPipe() // These fail only after Start.
	defer input.Close()
	output, _ := command.StdoutPipe()
	if err := command.Start(); err != nil {
		w.Fatal(err)
	}
	reached, _ := bufio.NewReader(output).ReadString('\n')
	_ = command.Process.Kill()
	_ = command.Wait()
	if reached != string(at)+"\n" {
		w.Fatal("the failover did not reach that step:", reached)
	}
}

// pairWorld returns a group with a master and one replica.
func pairWorld(t *testing.T) (*world, cast) {
	w := newWorld(t, redlock.Config{Replicas: 1, MaxTTL: 10 * time.Second})
	c := w.cast()
	w.kill(c.replica)
	for _, s := range w.bed.Sentinels() {
		w.command(s, "SENTINEL", "SET", w.group.Name, "failover-timeout", 30000) // The default is 180000.
		w.command(s, "SENTINEL", "RESET", w.group.Name)
	}
	w.eventually("the Sentinels have forgotten the dead replica", func() error {
		for _, v := range w.views() {
			if len(v.Peers) != 2 || len(v.Replicas) != 1 || len(v.Candidates()) != 1 {
				return fmt.Errorf("%s is not ready", v.Addr)
			}
		}
		return nil
	})
	return w, c
}
