package compat

import (
	"database/sql"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/lib/pq"

	"github.com/quorumlock/quorumlock/internal/testutil/inherited"
)

func TestMain(m *testing.M) { inherited.Reset(); m.Run() }

// missing skips a test because a Debian package is not installed. In CI, it fails the test instead.
func missing(t *testing.T, debianPackage string) {
	t.Helper()
	if os.Getenv("CI") != "" {
		t.Fatalf("CI must run this test, which needs %s", debianPackage)
	}
	t.Skipf("this test needs %s", debianPackage)
}

// program returns the path of a server's executable. It searches PATH, and the directories that match
// the pattern elsewhere.
func program(t *testing.T, name, elsewhere, debianPackage string) string {
	t.Helper()
	if testing.Short() {
		t.Skip("starts a real server")
	}
	if path, err := exec.LookPath(name); err == nil {
		return path
	}
	paths, _ := filepath.Glob(filepath.Join(elsewhere, name))
	if len(paths) == 0 {
		missing(t, debianPackage)
	}
	return paths[len(paths)-1]
}

// sandbox is the directory of one server, and the user that runs it.
type sandbox struct {
	dir  string
	user *syscall.Credential // nil means the user running the test
}

// newSandbox returns an empty sandbox. If the test runs as root, which PostgreSQL and MariaDB
// refuse, the sandbox belongs to the user nobody.
func newSandbox(t *testing.T) sandbox {
	// Other users cannot access t.TempDir, and possibly not TMPDIR either.
	dir, err := os.MkdirTemp("/tmp", "quorumlock-")
	must(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	if os.Getuid() != 0 {
		return sandbox{dir: dir}
	}
	const nobody = 65534
	must(t, os.Chown(dir, nobody, nobody))
	return sandbox{dir, &syscall.Credential{Uid: nobody, Gid: nobody}}
}

func (s sandbox) command(path string, args ...string) *exec.Cmd {
	cmd := exec.Command(path, args...)
	cmd.Dir, cmd.Env = s.dir, []string{"PATH=" + os.Getenv("PATH"), "LC_ALL=C"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: s.user}
	return cmd
}

// serve starts a server, and waits until ping succeeds. After the test, it sends the server the stop
// signal.
func serve(t *testing.T, server *exec.Cmd, stop os.Signal, ping func() error) {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	must(t, err)
	defer log.Close()
	server.Stdout, server.Stderr = log, log
	must(t, server.Start())
	t.Cleanup(func() {
		_ = server.Process.Signal(stop)
		_ = server.Wait()
	})
	for began := time.Now(); ; time.Sleep(20 * time.Millisecond) {
		err := ping()
		if err == nil {
			return
		}
		if time.Since(began) > time.Minute {
			output, _ := os.ReadFile(log.Name())
			t.Fatalf("%s does not answer: %v\n%s", server.Path, err, output)
		}
	}
}

func open(t *testing.T, driver, source string) *sql.DB {
	db, err := sql.Open(driver, source)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func startPostgreSQL(t *testing.T) *sql.DB {
	initdb := program(t, "initdb", "/usr/lib/postgresql/*/bin", "postgresql")
	s := newSandbox(t)
	if out, err := s.command(initdb, "-D", "data", "-U", "test", "-A", "trust", "--no-sync").CombinedOutput(); err != nil {
		t.Fatalf("initdb: %v\n%s", err, out)
	}
	server := s.command(filepath.Join(filepath.Dir(initdb), "postgres"), "-D", "data", "-k", s.dir, "-h", "", "-F")
	db := open(t, "postgres", "user=test dbname=postgres sslmode=disable port=5432 host="+s.dir)
	serve(t, server, syscall.SIGQUIT, db.Ping) // SIGKILL would leave its children and shared memory.
	return db
}

func startMariaDB(t *testing.T) *sql.DB {
	mariadbd := program(t, "mariadbd", "/usr/sbin", "mariadb-server-core")
	s := newSandbox(t)
	socket := filepath.Join(s.dir, "socket")
	server := s.command(mariadbd, "--no-defaults", "--datadir="+s.dir, "--socket="+socket, "--skip-networking",
		"--skip-grant-tables", "--innodb-log-file-size=4M", "--innodb-buffer-pool-size=16M")
	source := "root@unix(" + socket + ")/"
	admin := open(t, "mysql", source)
	serve(t, server, syscall.SIGKILL, admin.Ping)
	_, err := admin.Exec("CREATE DATABASE test")
	must(t, err)
	return open(t, "mysql", source+"test?clientFoundRows=true")
}

func startSQLite(t *testing.T) *sql.DB {
	if !slices.Contains(sql.Drivers(), "sqlite3") {
		missing(t, "libsqlite3-dev, and -tags libsqlite3")
	}
	return open(t, "sqlite3", filepath.Join(t.TempDir(), "db")+"?_busy_timeout=50")
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
