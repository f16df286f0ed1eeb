package runner

import (
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

// A watchdog inherits its pipes even if files are closed while it starts, as when other workers exit.
// The test pauses the start twice, to free the descriptors below the pipes in the order that would make
// package syscall overwrite one; see startChild. It is not parallel, because it holds up every start.
func TestWatchdogStartsWhileFilesAreClosed(t *testing.T) {
	files := make([]*os.File, 100) // enough to fill the gaps between open descriptors
	for i := range files {
		var err error
		files[i], err = os.Open(os.DevNull)
		testutil.Must(t, err)
		defer files[i].Close()
	}
	oldPipes := allPipesOf(os.Getpid())

	children.mu.Lock()
	allowStart := sync.OnceFunc(children.mu.Unlock)
	defer allowStart()
	syscall.ForkLock.RLock()
	allowFork := sync.OnceFunc(syscall.ForkLock.RUnlock)
	defer allowFork()

	r := &run{Spec: Spec{Argv: []string{"sh", "-c", "exit 7"}, Signal: unix.SIGTERM}, worker: worker{line: "line"}}
	var w *watchdog
	started := make(chan error, 1)
	go func() {
		var err error
		w, err = r.startWatchdog("/bin/sh", os.Environ(), order{})
		started <- err
	}()

	testutil.Until(t, "the watchdog's pipes", func() bool {
		time.Sleep(10 * time.Millisecond) // Listing pipes takes a descriptor, which would leave a gap below them.
		isOld := func(pipe string) bool { return slices.Contains(oldPipes, pipe) }
		return len(slices.DeleteFunc(allPipesOf(os.Getpid()), isOld)) == 4
	})
	testutil.Must(t, files[len(files)-1].Close())
	allowStart()

	testutil.Until(t, "the fork", func() bool {
		if !syscall.ForkLock.TryRLock() { // A writer is waiting.
			return true
		}
		syscall.ForkLock.RUnlock()
		return false
	})
	testutil.Must(t, files[0].Close())
	testutil.Must(t, files[1].Close())
	allowFork()

	testutil.Must(t, <-started)
	<-w.ended
	if w.code != 7 {
		t.Errorf("got the exit code %d, want the command's 7", w.code)
	}
}

// SIGKILL can be due just as the watchdog starts the --stop command, as when a grace period is cut short. The
// test repeats that race. It is not parallel, because this process kills the orphans of its watchdogs.
func TestKillAsTheStopCommandStarts(t *testing.T) {
	testutil.Long(t)
	for round := range 300 {
		file := filepath.Join(t.TempDir(), "job")
		script := `trap '' TERM; setsid sh -c 'echo $$ >"$0"; exec sleep 600' ` + quote(file) + "; true"
		r := &run{Spec: Spec{Argv: []string{"sh", "-c", script}, Signal: unix.SIGTERM, Stop: "true"}}
		w, err := r.startWatchdog("/bin/sh", os.Environ(), order{})
		testutil.Must(t, err)
		job := pidIn(t, file)

		w.send(order{Ask: machineNow()})
		for start := time.Now(); time.Since(start) < time.Duration(round%100)*10*time.Microsecond; { // A sleep is too coarse.
		}
		w.kill()

		select {
		case <-w.ended:
		case <-time.After(10 * killTime):
			w.signal(unix.SIGKILL)
		}
		checkGone(t, job)
		if t.Failed() {
			return
		}
	}
}
