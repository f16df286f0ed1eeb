package main

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2"
	"github.com/rogpeppe/go-internal/testscript"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/runner"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/internal/testutil/inherited"
)

func TestMain(m *testing.M) {
	inherited.Reset()
	if len(os.Args) > 1 && (os.Args[1] == benchWorker || os.Args[1] == chaosWorker || os.Args[1] == runner.WatchdogVerb) {
		os.Exit(run())
	}
	_ = flag.Set("test.parallel", "8") // the scripts mostly wait
	testscript.Main(m, map[string]func(){"stop-after": stopAfter, "redlock": func() {
		verb, _, err := newRoot().Find(os.Args[1:])
		tries := verb.Name() != setVerb && verb.Name() != spreadVerb && (verb.Name() != "run" || slices.Contains(os.Args, "-n"))
		if err == nil && tries && verb.Flags().Lookup("node-timeout") != nil {
			os.Args = slices.Insert(os.Args, 2, "--node-timeout=5s") // a script's own value takes precedence
		}
		main()
	}})
}

// stopAfter is the program "stop-after DURATION COMMAND...". It replaces timeout(1), which macOS lacks: after
// DURATION it sends SIGTERM, waits for the command, and exits with 124.
func stopAfter() {
	limit, err := time.ParseDuration(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()

	cmd := exec.CommandContext(ctx, os.Args[2], os.Args[3:]...)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	if err := cmd.Run(); cmd.ProcessState == nil {
		log.Fatal(err)
	}

	if ctx.Err() != nil {
		os.Exit(124)
	}
	os.Exit(cmd.ProcessState.ExitCode())
}

// TestScripts runs every script in testdata.
func TestScripts(t *testing.T) {
	scripts, _ := filepath.Glob("testdata/[^.]*.txtar")
	if !testutil.LongTests() { // The other scripts take seconds of real time.
		scripts = nil
		for _, name := range []string{"doctor", "frame", "init", "status", "values"} {
			scripts = append(scripts, "testdata/"+name+".txtar")
		}
	}
	testscript.Run(t, testscript.Params{
		Files:               scripts,
		RequireExplicitExec: true,
		RequireUniqueNames:  true,
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"nodes": startNodes, "down": downNode, "tell": tellNode, "code": codeOf, "held": holdKey},
		Condition: func(name string) (bool, error) {
			if name != "redis-py" {
				return false, fmt.Errorf("unknown condition %q", name)
			}
			return exec.Command("/usr/bin/python3", "-c", "import redis").Run() == nil, nil
		},
		Setup: func(env *testscript.Env) error {
			env.Values[bedsKey{}] = make([]*testbed.Bed, 1)
			clients, err := filepath.Abs("../../examples/python")
			env.Setenv("CLIENTS", clients)
			return err
		},
	})
}

const secret = "hunter2-sesame"

// output runs a command line and returns what it prints, which must not contain the secret.
func output(t *testing.T, ctx context.Context, args ...string) (code int, text string) {
	t.Helper()
	var out bytes.Buffer
	code = execute(ctx, args, &out, &out)
	if strings.Contains(out.String(), "hunter2") || strings.Contains(out.String(), "sesame") {
		t.Errorf("%q prints the password: %s", args, out.String())
	}
	return code, out.String()
}

// No subcommand echoes the password in a malformed or misplaced address.
func TestMistypedPasswords(t *testing.T) {
	t.Chdir(t.TempDir())
	ended, cancel := context.WithCancel(t.Context())
	cancel() // so that subcommands do not start their own nodes
	for _, address := range []string{`redis://:top"` + secret + "@127.0.0.1:x", "locks:" + secret + "@127.0.0.1:x", "redis://127.0.0.1:x?sentinel_password=" + secret} {
		for _, verb := range newRoot().Commands() {
			if verb.Hidden {
				continue
			}
			for _, args := range [][]string{
				{"--addr", address}, {"-addr", address}, {"--adr=" + address}, {address}, {"--ttl", address}, {"--seed", address},
				{"--max-ttl", address}, {"-w", address}, {"-" + address}, {"k", address, "--", "true"},
				{"-p" + secret}, {"-hp" + secret}, {"-password=" + secret}, {"---addr=" + address},
			} {
				output(t, ended, append([]string{verb.Name()}, args...)...)
			}
			t.Setenv("REDLOCK_ADDRS", address)
			output(t, ended, verb.Name(), "k")
			output(t, ended, verb.Name(), "k", "--", "true")
			t.Setenv("REDLOCK_ADDRS", "")
		}
	}
}

// No error echoes the password in a URL that was given as the key.
func TestPasswordInAKey(t *testing.T) {
	node := miniredis.RunT(t)
	node.RequireAuth("right")
	for _, key := range []string{"redis://:" + secret + "@host", "postgres://app:" + secret + "@db", "redis://host?sentinel_password=" + secret} {
		for _, args := range [][]string{{"run", "-n", key, "--", "true"}, {"lock", "-w", "0", key}} {
			if _, text := output(t, t.Context(), slices.Insert(args, 1, "--addr", node.Addr())...); !strings.Contains(text, key[:8]) {
				t.Errorf("%q: got %q, want an error that names the key", args, text)
			}
		}
	}
}

// No subcommand that uses existing nodes echoes a password that the nodes reject or that cannot be
// read.
func TestRefusedPasswords(t *testing.T) {
	node := miniredis.RunT(t)
	node.RequireUserAuth("locks", "right")
	file := func(text string) string {
		path := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	for name, c := range map[string]struct {
		flags []string
		env   [2]string
		says  string
	}{
		"in the environment":      {[]string{"--addr", node.Addr(), "--user", "locks"}, [2]string{"REDLOCK_PASSWORD", secret}, "WRONGPASS"},
		"in a file":               {[]string{"--addr", node.Addr(), "--user", "locks", "--password-file", file(secret + "\n")}, [2]string{}, "WRONGPASS"},
		"in a URL":                {nil, [2]string{"REDLOCK_ADDRS", "redis://locks:" + secret + "@" + node.Addr()}, "WRONGPASS"},
		"a URL without scheme":    {nil, [2]string{"REDLOCK_ADDRS", "locks:" + secret + "@" + node.Addr()}, "WRONGPASS"},
		"another scheme":          {nil, [2]string{"REDLOCK_ADDRS", "http://locks:" + secret + "@" + node.Addr()}, "scheme"},
		"a database that is none": {nil, [2]string{"REDLOCK_ADDRS", "redis://locks:" + secret + "@" + node.Addr() + "/x"}, "database number"},
		"a password as file name": {[]string{"--addr", node.Addr(), "--password-file", secret}, [2]string{}, "the password file cannot be read"},
		"a certificate":           {[]string{"--addr", node.Addr(), "--tls-cert", file(secret), "--tls-key", file(secret)}, [2]string{}, "tls-cert"},
	} {
		t.Run(name, func(t *testing.T) {
			if c.env[0] != "" {
				t.Setenv(c.env[0], c.env[1])
			}
			for _, verb := range [][]string{{"run", "-n", "k", "--", "true"}, {"status", "k"},
				{"status", "k", "--json"}, {"doctor", "--json"}, {"init"}, {"init", "--json"}} {
				code, text := output(t, t.Context(), slices.Insert(verb, 1, c.flags...)...)
				if code == exitPass || !strings.Contains(text, c.says) {
					t.Errorf("%v: got exit code %d and %q, want a failure that says %q", verb, code, text, c.says)
				}
			}
		})
	}
}
