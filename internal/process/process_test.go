package process

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/testutil/inherited"
)

func TestMain(m *testing.M) {
	inherited.Reset()
	os.Exit(m.Run())
}

// start runs a script that prints the PIDs of two processes, and returns its own PID and those. The processes
// can wait for the end of the test by reading descriptor 3.
func start(t *testing.T, script, name string) (root int, pids []int) {
	t.Helper()
	cmd := exec.Command("/bin/sh", "-c", "exec 3<&0; "+script, name)
	input, err := cmd.StdinPipe()
	testutil.Must(t, err)
	output, err := cmd.StdoutPipe()
	testutil.Must(t, err)
	testutil.Must(t, cmd.Start())
	t.Cleanup(func() {
		_ = input.Close()
		_ = cmd.Wait()
	})

	line, err := bufio.NewReader(output).ReadString('\n')
	testutil.Must(t, err)
	return cmd.Process.Pid, numbers(strings.Fields(line))
}

// Both ways to list children find exactly those that were started, whatever their names.
func TestChildren(t *testing.T) {
	if !HasProcFS {
		if got := Children(os.Getppid()); got != nil {
			t.Errorf("Children = %v without /proc, want none", got)
		}
		return
	}

	odd := filepath.Join(t.TempDir(), "a) S 1 (\n")
	testutil.Must(t, os.Symlink("/bin/sh", odd))
	root, want := start(t, `"$0" -c 'read a' <&3 & a=$!; cat <&3 & echo $a $!; wait`, odd)
	testutil.Until(t, "the odd name", func() bool { return Name(want[0]) == filepath.Base(odd) })

	slices.Sort(want)
	for name, list := range map[string]func(int) []int{"Children": Children, "searchForChildren": searchForChildren} {
		if got := slices.Sorted(slices.Values(list(root))); !slices.Equal(got, want) {
			t.Errorf("%s = %v, want %v", name, got, want)
		}
	}
}

// Parents come first, and zombies are left out. cat never reaps the child that it inherits.
func TestDescendants(t *testing.T) {
	root, want := start(t, `sh -c 'true & cat <&3 & echo $$ $!; exec cat <&3'; true`, "sh")
	testutil.Until(t, fmt.Sprint("the descendants ", want), func() bool {
		var got []int
		for _, p := range Descendants(root) {
			got = append(got, p.PID)
		}
		return slices.Equal(got, want)
	})
}

// No name makes a process appear to have other properties.
func TestParseStat(t *testing.T) {
	const rest = " Z 7 34 56 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 250 0 0 0 0 0 0 0 0 0 0 6 16384 0 0 0 17 0 0 0 0 0 0 0 0 0 0 0 0 0 768\n"
	random := testutil.Random(t)
	for range 1000 {
		var name string
		for range random.IntN(8) {
			name += []string{")", "(", " ", "\n", "S", "7", ") R 1"}[random.IntN(7)]
		}

		stat := "12 (" + name + ")" + rest
		p := parseStat(stat)
		want := Info{PID: 12, Parent: 7, Group: 34, Name: name, State: 'Z', Started: 2500e6, Status: 3 << 8, Ignored: 6, Caught: 1 << 14, threads: 1}
		if p != want || !p.IsZombie() || !p.Caught.Has(syscall.SIGTERM) || p.Ignored.Has(syscall.SIGHUP) {
			t.Fatalf("parseStat(%q) = %+v, want %+v", stat, p, want)
		}
	}
	if got := parseStat(""); got != (Info{}) {
		t.Errorf("parseStat of a process that is gone = %+v, want the zero value", got)
	}
}
