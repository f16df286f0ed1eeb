package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

const (
	// speedUp is the factor by which the manual's durations are shortened. They share it, so that a step
	// that waits too briefly for the manual's MaxTTL does so here too.
	speedUp = 5
	// shortTTL replaces the manual's MaxTTL of 10s.
	shortTTL = 10 * time.Second / speedUp
	// patience is the timeout for operations that take seconds on an idle machine.
	patience = 2 * time.Minute
)

// site is a deployment as a reader of the manual has it: servers with the redis.conf of
// docs/deploy, a shell, and clients.
type site struct {
	t     *testing.T
	dir   string // replaces /etc/redlock and /etc/redis, and is the shell's working directory
	began time.Time

	conf     string     // redis.conf, as modified by the steps so far
	machines []*machine // the manual calls them 10.0.0.1, 10.0.0.2 and so on
	nodes    []*machine // the machines that clients and the shell are configured with
	grouped  []*machine // the servers and Sentinels of a group or a cluster, if the site has one
	given    []string   // the clients' address for that group or cluster
	signer   *authority // nil without TLS
	tlsConf  string     // the lines that the manual adds for TLS

	retired  []string // former passwords of the clients
	maxTTL   time.Duration
	program  string   // path of the redlock binary
	exports  []string // NAME=VALUE, in addition to the variables that the manual sets
	flags    string   // passed to every redlock command
	followed []string // the headings of procedures

	config   redlock.Config // for newly started clients
	database int            // likewise
	clients  clients

	bystanders bystanders
	shared     *machine // a server that also stores an application's data, and must keep running
}

// built is the redlock binary built from this checkout.
var built = sync.OnceValues(func() (string, error) {
	program := filepath.Join(scratch, "redlock")
	if out, err := exec.Command("go", "build", "-o", program, "../cmd/redlock").CombinedOutput(); err != nil {
		return "", fmt.Errorf("%w: %s", err, out)
	}
	return program, nil
})

// newSite returns a site with nothing running yet.
func newSite(t *testing.T) *site {
	t.Helper()
	testutil.Long(t)
	if _, err := exec.LookPath("redis-server"); err != nil {
		missing(t, errors.Join(testbed.ErrMissing, err))
	}
	program, err := built()
	if err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp(scratch, "") // short enough for sockets
	if err != nil {
		t.Fatal(err)
	}
	s := &site{
		t:       t,
		dir:     dir,
		began:   time.Now(),
		conf:    firstBlock(t, mastersPage, "conf"),
		maxTTL:  shortTTL,
		program: program,
		config:  usual,
	}
	for i := range 6 {
		s.machines = append(s.machines, newMachine(s, i+1))
	}
	write(t, s.path("password"), "PASSWORD\n")
	write(t, s.path("admin-password"), "ADMIN-PASSWORD\n")
	t.Cleanup(s.stopClients)
	return s
}

func (s *site) path(name string) string { return filepath.Join(s.dir, name) }

func (s *site) logf(format string, args ...any) {
	s.t.Helper()
	s.t.Logf("%5.1fs %s", time.Since(s.began).Seconds(), fmt.Sprintf(format, args...))
}

// numbers returns the machines with the given numbers, starting from 1.
func (s *site) numbers(numbers ...int) (machines []*machine) {
	for _, number := range numbers {
		machines = append(machines, s.machines[number-1])
	}
	return machines
}

// setUp starts the first machines as nodes, and types the commands of docs/deploy, but skips the restart wait.
func (s *site) setUp(count int) {
	s.t.Helper()
	s.nodes = s.machines[:count]
	startEmpty(s.nodes...)
	s.exits(0, firstBlock(s.t, mastersPage, "sh"), fiveNodes, addresses(s.nodes),
		"redlock init", "redlock init --new --max-ttl "+s.maxTTL.String()) // Short restart waits keep the tests quick.
}

// open sets up nodes, leaves a ticket and a finished job there, and starts the clients.
func (s *site) open(count int) {
	s.t.Helper()
	s.setUp(count)
	s.leaveKeys()
	s.restartClients()
}

// useTLS makes nodes started from now on require TLS and client certificates.
func (s *site) useTLS() {
	signer := newAuthority(s.t)
	s.signer = &signer
	trust(s.t, s.path("ca.crt"), signer)
	signer.issue(s.t, s.path("node"))
	signer.issue(s.t, s.path("client"))
	s.tlsConf = blocks(read(s.t, mastersPage), "conf")[1]
}

// withTLS returns a script with the changes that the manual asks for if the servers require TLS.
func withTLS(script string) string {
	const variables = "export REDLOCK_TLS=1 REDLOCK_TLS_CA=ca.crt REDLOCK_TLS_CERT=client.crt REDLOCK_TLS_KEY=client.key\n"
	const cli = "redis-cli --tls --cacert ca.crt --cert client.crt --key client.key "
	return variables + strings.NewReplacer("redis://", "rediss://", "redis-cli ", cli).Replace(script)
}

// edit replaces text in every machine's redis.conf. It takes effect when a server next starts.
func (s *site) edit(old, new string) {
	s.t.Helper()
	if !strings.Contains(s.conf, old) {
		s.t.Fatalf("redis.conf has no %q", old)
	}
	s.conf = strings.Replace(s.conf, old, new, 1)
}

// The lists of nodes in the manual.
const (
	threeNodes = "10.0.0.1,10.0.0.2,10.0.0.3"
	fiveNodes  = threeNodes + ",10.0.0.4,10.0.0.5"
)

// exportReplicas matches the command that the manual says to leave out in Plain mode.
var exportReplicas = regexp.MustCompile(`export REDLOCK_REPLICAS=\d*`)

// shell returns a shell that runs the block of "Set up your shell" and then commands. It applies the
// given replacement pairs, and substitutes the manual's addresses, paths and durations.
func (s *site) shell(ctx context.Context, commands string, pairs ...string) *exec.Cmd {
	s.t.Helper()
	pairs = append(slices.Clone(pairs),
		"/etc/redlock/", s.dir+"/",
		"/etc/redis/", s.dir+"/",
		"--max-ttl 10s", "--max-ttl "+s.maxTTL.String(),
	)
	pairs = append(pairs, shorterSleeps(commands)...)
	pairs = append(pairs, s.groupedNames()...)
	for i, m := range s.machines {
		name := "10.0.0." + strconv.Itoa(i+1)
		pairs = append(pairs, "admin "+name, "admin "+m.cli(), "-h "+name, "-h "+m.cli(), name, m.addr())
	}
	first := shellSetup(s.t)
	if s.grouped != nil { // A cluster ignores these variables.
		login := s.quote(read(s.t, sentinelPage), "`REDLOCK_SENTINEL_USER=locks .*`")
		first = strings.Replace(first, "as_client() {", "as_client() { "+strings.Trim(login, "`"), 1)
	}
	script := strings.NewReplacer(threeNodes, addresses(s.nodes), "/etc/redlock/", s.dir+"/").Replace(first)
	for _, variable := range s.exports {
		script += "export " + variable + "\n"
	}
	// A busy machine needs longer timeouts.
	script += `redlock() { verb=$1; shift; "$program" "$verb" --node-timeout=5s ` + s.flags + ` "$@"; }` + "\n"
	script += strings.NewReplacer(pairs...).Replace(commands)
	if strings.Contains(s.flags, "--plain") {
		script = exportReplicas.ReplaceAllString(script, "")
	}
	if s.signer != nil {
		script = withTLS(script)
	}

	cmd := exec.CommandContext(ctx, "sh", "-ec", script)
	cmd.Dir = s.dir
	cmd.Env = append(os.Environ(), "program="+s.program)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

// sleep matches a pause of whole seconds, and a manual failover that precedes it.
var sleep = regexp.MustCompile(`(FAILOVER && )?sleep (\d+)[;\s]`)

// shorterSleeps returns replacement pairs that divide the pauses in commands by speedUp. A pause of a second
// only paces a loop, and one after CLUSTER FAILOVER outlasts a timeout that Redis fixes, so those are kept.
func shorterSleeps(commands string) (pairs []string) {
	for _, match := range sleep.FindAllStringSubmatch(commands, -1) {
		if seconds, _ := strconv.ParseFloat(match[2], 64); seconds > 1 && match[1] == "" {
			pairs = append(pairs, match[0], strings.Replace(match[0], match[2], fmt.Sprint(seconds/speedUp), 1))
		}
	}
	return pairs
}

// try runs commands in the shell, and returns their output and their exit code.
func (s *site) try(commands string, pairs ...string) (output string, code int) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()
	cmd := s.shell(ctx, commands, pairs...)
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		s.t.Fatal(err)
	}
	return string(out), cmd.ProcessState.ExitCode()
}

// succeeds runs commands, and returns their output as an error if they fail.
func (s *site) succeeds(commands string, pairs ...string) error {
	if output, code := s.try(commands, pairs...); code != 0 {
		return fmt.Errorf("exit code %d of %s: %s", code, commands, output)
	}
	return nil
}

// exits runs commands, checks their exit code, and returns their output.
func (s *site) exits(want int, commands string, pairs ...string) string {
	s.t.Helper()
	output, code := s.try(commands, pairs...)
	if code != want {
		end := output[max(0, len(output)-3000):]
		s.t.Fatalf("got exit code %d, want %d, of\n%s\n%s", code, want, commands, end)
	}
	return output
}

// wantOutput checks that output contains the given text, ignoring line wrapping.
func (s *site) wantOutput(output, text string) {
	s.t.Helper()
	if !strings.Contains(strings.Join(strings.Fields(output), " "), text) {
		s.t.Errorf("want %q in\n%s", text, output)
	}
}

// await waits until a function returns no error.
func (s *site) await(what string, check func() error) {
	s.t.Helper()
	began := time.Now()
	for err := check(); err != nil; err = check() {
		if time.Since(began) > patience {
			s.t.Fatalf("waited in vain for %s: %v", what, err)
		}
		time.Sleep(50*time.Millisecond + time.Since(began)/20) // A check may start a process.
	}
}

// url returns a node's address with the credentials of the "locks" user.
func (s *site) url(m *machine) string {
	if m.password != "" {
		return "redis://locks:" + m.password + "@" + m.addr()
	}
	return s.secured("redis://locks@" + m.addr() + "/" + strconv.Itoa(s.database) + "?password_file=" + s.path("password"))
}

// secured adds the site's TLS settings, if any, to an address that has parameters.
func (s *site) secured(url string) string {
	if s.signer == nil {
		return url
	}
	return strings.Replace(url, "redis://", "rediss://", 1) + "&tls_ca=" + s.path("ca.crt") +
		"&tls_cert=" + s.path("client.crt") + "&tls_key=" + s.path("client.key")
}

func (s *site) urls() []string {
	all := slices.Clone(s.given)
	for _, n := range s.nodes {
		all = append(all, s.url(n))
	}
	return all
}

// all returns the servers and Sentinels that are in use.
func (s *site) all() []*machine {
	if s.given != nil {
		return s.grouped
	}
	return s.nodes
}

// wantMaxTTL checks the MaxTTL stored on the nodes.
func (s *site) wantMaxTTL(want time.Duration) {
	s.t.Helper()
	s.wantOutput(s.exits(0, "redlock nodes --json"), fmt.Sprintf(`"max_ttl_ms":%d,`, want.Milliseconds()))
}
