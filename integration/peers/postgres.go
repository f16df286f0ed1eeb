package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

func init() {
	// Debian does not put PostgreSQL's binaries in PATH. Prefer the newest version.
	folders, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	slices.Reverse(folders)
	os.Setenv("PATH", strings.Join(append(filepath.SplitList(os.Getenv("PATH")), folders...), ":"))
	if _, err := exec.LookPath("postgres"); err != nil {
		missing["PostgreSQL advisory"] = "PostgreSQL was not measured because it is not installed (Debian package: postgresql)."
		return
	}
	clients = append(clients, client{
		Name:  "PostgreSQL advisory",
		Note:  "`pg_advisory_lock` through pgx, on one server with default settings and one connection per worker.",
		start: startPostgres,
	})
}

// startPostgres starts a PostgreSQL server with default settings.
func startPostgres(ctx context.Context, _ string, w workload) (servers, error) {
	ports, err := freePorts(1)
	if err != nil {
		return nil, err
	}
	// The directory must be accessible to the user that the server runs as.
	dir, err := os.MkdirTemp("", "peers-postgres-*")
	if err != nil {
		return nil, err
	}
	if err := initPostgres(dir); err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	connections := strconv.Itoa(w.Workers + 10)
	server := postgresCommand(dir, "postgres", "-h", "127.0.0.1", "-p", ports[0], "-k", "", "-N", connections)
	p := &programs{
		addrs:     []string{"127.0.0.1:" + ports[0]},
		processes: []*exec.Cmd{server},
		stop:      os.Interrupt, // a clean shutdown accounts for its children's CPU time
		dir:       dir,
	}
	return p, p.start(ctx)
}

// initPostgres creates a database in dir.
func initPostgres(dir string) error {
	if os.Geteuid() == 0 {
		if out, err := exec.Command("chown", "postgres", dir).CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
	}
	initdb := postgresCommand(dir, "initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync")
	if out, err := initdb.CombinedOutput(); err != nil {
		return fmt.Errorf("initdb: %w: %s", err, out)
	}
	return nil
}

// postgresCommand returns a command that runs a PostgreSQL program on the database in dir.
func postgresCommand(dir string, words ...string) *exec.Cmd {
	var asUser []string
	if os.Geteuid() == 0 { // the server refuses to run as root
		asUser = []string{"setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"}
	}
	words = slices.Concat(asUser, words, []string{"-D", dir})
	cmd := exec.Command(words[0], words[1:]...)
	cmd.Dir = dir
	return cmd
}
