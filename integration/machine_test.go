package main

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// machine hosts one of a site's redis-server processes. Package testbed is not suitable here, because
// it configures its servers itself, and these must be configured only as the manual says.
type machine struct {
	site *site
	dir  string
	host string
	port int

	// These fields are set only for servers in a Sentinel group or a cluster.
	name       string // its address in the manual
	ownConf    string // replaces the site's redis.conf; written once, since the server may rewrite it
	isSentinel bool

	password  string         // replaces the clients' password file, if set
	program   string         // replaces redis-server, if set
	sharedDir string         // replaces dir as the data directory, if set
	clock     *testbed.Clock // replaces the machine's clock, if set

	cmd     *exec.Cmd
	process *testbed.Worker // nil if no server is running
}

// Ports are chosen below both package freeport's range and the ephemeral range, so that nothing else
// takes a port while its server is down.
var (
	firstPort  = rand.IntN(8000)
	portsTaken atomic.Int32
)

func newMachine(s *site, number int) *machine {
	return newMachineAt(s, "127.0.0.1", strconv.Itoa(number))
}

func newMachineAt(s *site, host, dir string) *machine {
	m := &machine{site: s, host: host, dir: s.path(dir)}
	s.await("a free port", func() error {
		m.port = 12000 + (firstPort+int(portsTaken.Add(1)))%8000
		listener, err := net.Listen("tcp", m.addr())
		if err != nil {
			return err
		}
		return listener.Close()
	})
	s.t.Cleanup(func() { crash(m) })
	return m
}

func (m *machine) addr() string { return m.host + ":" + strconv.Itoa(m.port) }

func addresses(machines []*machine) string {
	var all []string
	for _, m := range machines {
		all = append(all, m.addr())
	}
	return strings.Join(all, ",")
}

// cli returns the redis-cli arguments that follow -h to connect to this machine.
func (m *machine) cli() string { return m.host + " -p " + strconv.Itoa(m.port) }

// conf returns the site's redis.conf, plus this server's address and directory settings.
func (m *machine) conf() string {
	s := m.site
	lines := []string{
		cmp.Or(m.ownConf, s.conf),
		"bind " + m.host,
		"dir " + cmp.Or(m.sharedDir, m.dir),
		"logfile log",
		"unixsocket " + filepath.Join(m.dir, "socket"), // for the test's own connections
	}
	if s.signer == nil {
		return strings.Join(append(lines, fmt.Sprint("port ", m.port)), "\n")
	}
	own := strings.NewReplacer("tls-port 6379", fmt.Sprint("tls-port ", m.port), "/etc/redis/", s.dir+"/")
	return strings.Join(append(lines, own.Replace(s.tlsConf)), "\n")
}

// startEmpty starts servers without data.
func startEmpty(machines ...*machine) {
	for _, m := range machines {
		if err := os.RemoveAll(m.dir); err != nil {
			m.site.t.Fatal(err)
		}
	}
	boot(machines...)
}

// boot starts servers with their existing data, and waits until they have loaded it.
func boot(machines ...*machine) {
	for _, m := range machines {
		t := m.site.t
		if m.process != nil {
			t.Fatalf("%s runs already", m.addr())
		}
		if err := os.MkdirAll(m.dir, 0o700); err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(m.dir, "redis.conf")
		if _, missing := os.Stat(file); missing != nil || m.ownConf == "" {
			write(t, file, m.conf())
		}
		m.cmd = exec.Command(cmp.Or(m.program, "redis-server"), file)
		m.cmd.Dir = m.dir
		if m.clock != nil {
			m.cmd.Env = append(os.Environ(), m.clock.Env()...)
		}
		if m.isSentinel {
			m.cmd.Args = append(m.cmd.Args, "--sentinel")
		}
		var err error
		if m.process, err = testbed.StartWorker(m.addr(), m.cmd, nil); err != nil { // the server is killed when the test process exits
			t.Fatal(err)
		}
	}
	for _, m := range machines {
		probe := "DBSIZE"
		if m.isSentinel {
			probe = "PING"
		}
		m.site.await(m.addr(), func() error { return m.withLog(m.do(probe).Err()) })
	}
}

// withLog adds the end of the server's log to an error, unless that is nil.
func (m *machine) withLog(err error) error {
	if err == nil {
		return nil
	}
	log, _ := os.ReadFile(filepath.Join(m.dir, "log")) // A server that rejects its redis.conf writes none.
	return fmt.Errorf("%w\n%s", err, log[max(0, len(log)-2000):])
}

// giveClocks lets the test set the clocks of servers that start from now on.
func (s *site) giveClocks(machines ...*machine) {
	s.t.Helper()
	missing(s.t, testbed.BuildClocks(s.t.Context(), s.dir))
	for _, m := range machines {
		clock, err := testbed.NewClock(m.dir + "-clock")
		testutil.Must(s.t, err)
		m.clock = clock
	}
}

// takePlace moves the server of spare to the address of m, whose own server must have stopped listening.
// The two values are swapped, so m describes the new server afterward.
func takePlace(spare, m *machine) {
	setting := "port"
	if m.site.signer != nil {
		setting = "tls-port"
	}
	spare.must("CONFIG", "SET", setting, m.port)
	spare.port, m.port = m.port, spare.port
	*m, *spare = *spare, *m
}

// crash kills servers.
func crash(machines ...*machine) { signalAll(syscall.SIGKILL, machines) }

// shutDown stops servers with SIGTERM, as a service manager does.
func shutDown(machines ...*machine) { signalAll(syscall.SIGTERM, machines) }

func signalAll(signal syscall.Signal, machines []*machine) {
	for _, m := range machines {
		if m.process != nil {
			_ = m.cmd.Process.Signal(signal)
		}
	}
	for _, m := range machines {
		if m.process != nil {
			_ = m.process.Wait() // its error names the signal
			m.process = nil
		}
	}
}

// client returns a client for the user admin, or for the user locks if redis.conf does not define admin.
func (m *machine) client() *redis.Client {
	options := &redis.Options{
		Network:       "unix",
		Addr:          filepath.Join(m.dir, "socket"),
		Username:      "admin",
		Password:      "ADMIN-PASSWORD",
		ReadTimeout:   patience,
		MaxRetries:    -1,
		DialerRetries: 1,
	}
	if !strings.Contains(m.site.conf, "user admin") {
		options.Username = "locks"
		options.Password = "PASSWORD"
	}
	return redis.NewClient(options)
}

// do sends a command through [machine.client].
func (m *machine) do(command ...any) *redis.Cmd {
	client := m.client()
	defer client.Close()
	return client.Do(m.site.t.Context(), command...)
}

// must sends a command that must succeed, and returns the reply as text.
func (m *machine) must(command ...any) string {
	m.site.t.Helper()
	reply, err := m.do(command...).Result()
	if err != nil {
		m.site.t.Fatalf("%s: %v: %v", m.addr(), command, err)
	}
	return fmt.Sprint(reply)
}

// hasDropped reports whether the server dropped transactions while loading its append-only file. Not
// every version of Redis does that.
func (m *machine) hasDropped() bool {
	return regexp.MustCompile(`unexpected_error_replies:[1-9]`).MatchString(m.must("INFO", "stats"))
}

// rewrite makes servers rewrite their append-only files, as they do automatically at 64 MB.
func rewrite(machines ...*machine) {
	for _, m := range machines {
		m.must("BGREWRITEAOF")
		m.site.await("the rewrite", func() error {
			info := m.must("INFO", "persistence")
			if strings.Contains(info, "aof_rewrite_in_progress:1") || strings.Contains(info, "aof_rewrite_scheduled:1") {
				return errors.New(info)
			}
			return nil
		})
	}
}

// cutPower simulates a power failure. It kills all nodes and discards their last writes, including at
// least one lock from each client.
func (s *site) cutPower() {
	s.t.Helper()
	sizes := map[string]int64{}
	for _, n := range s.nodes {
		n.must("CONFIG", "SET", "appendfsync", "always") // flush all earlier writes to the file
		n.must("SET", "flush", "", "PX", 1)
		err := filepath.Walk(n.dir, func(path string, file fs.FileInfo, err error) error {
			if err == nil && filepath.Ext(path) == ".aof" {
				sizes[path] = file.Size()
			}
			return err
		})
		if err != nil {
			s.t.Fatal(err)
		}
	}
	s.wantLocks()
	crash(s.nodes...)
	for path, size := range sizes {
		if err := os.Truncate(path, size); err != nil {
			s.t.Fatal(err)
		}
	}
}
