package command

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file tells the command how to reach the nodes, and what they require.

// connectionVariable matches the variables that describe other nodes, such as the user's real ones.
var connectionVariable = regexp.MustCompile(`^(REDLOCK_(ADDRS|USER|PASSWORD\w*|TLS\w*|SENTINEL_\w+|MAX_TTL|DEPLOYMENT|REPLICAS)|CHAOS_REDIS_\w+)=`)

func (c *run) environment() []string {
	return slices.Concat(slices.DeleteFunc(os.Environ(), connectionVariable.MatchString), c.redlockVariables(), c.clientVariables(), []string{verboseGoTest()})
}

// verboseGoTest returns a variable that adds -v to go test, which otherwise discards the library's warnings
// unless a test fails. It also reaches a go test in a script, and other go commands ignore it.
func verboseGoTest() string {
	flags := os.Getenv("GOFLAGS")
	if flags == "" { // The variable would hide the flags from go env -w.
		query := exec.Command("go", "env", "GOFLAGS")
		query.Dir = "/"             // A module could make it download another toolchain.
		stored, _ := query.Output() // Go may not be installed.
		flags = string(stored)
	}
	return strings.TrimSpace("GOFLAGS=-test.v " + flags)
}

// redlockVariables returns the settings that redlock.DialEnv and the redlock command read.
func (c *run) redlockVariables() []string {
	env := []string{"REDLOCK_ADDRS=" + strings.Join(c.addrs, ",")}
	// A client rejects a TTL above its own MaxTTL, but follows nodes that have a shorter one. Leaving
	// the short default out therefore lets a service with TTL: 10s run unchanged.
	if c.MaxTTL != chaos.PresetTTL {
		env = append(env, access.MaxTTLVariable+"="+c.MaxTTL.String())
	}
	if c.Deployment != "" {
		env = append(env, access.DeploymentVariable+"="+c.Deployment)
	}
	if replicas := c.Nodes.Replicas(); replicas > 0 {
		env = append(env, fmt.Sprint(access.ReplicasVariable, "=", replicas))
	}
	return env
}

// clientVariables returns the options for a service that creates its own Redis client.
func (c *run) clientVariables() []string {
	if c.Nodes.Layout == testbed.Independent {
		return []string{"CHAOS_REDIS_ADDRS=" + strings.Join(c.addrs, ",")}
	}

	u, _ := url.Parse(c.addrs[0]) // the test bed has built it
	password, _ := u.User.Password()
	return []string{
		"CHAOS_REDIS_ADDRS=" + strings.Join(append([]string{u.Host}, u.Query()["addr"]...), ","),
		"CHAOS_REDIS_MASTER_NAME=" + u.Query().Get("master_name"),
		"CHAOS_REDIS_USERNAME=" + u.User.Username(),
		"CHAOS_REDIS_PASSWORD=" + password,
	}
}

// connectionAdvice says what to change if the command takes no lock.
func (c *run) connectionAdvice(connected bool) string {
	if connected {
		advice := c.requirements()
		if c.tap.Activity().Library {
			return advice
		}
		advice += " Another library's locks must use SET NX, or a script that stores an owner."
		if nodes := len(c.addrs); nodes > 1 {
			advice += fmt.Sprintf(" The %d nodes are independent servers; for a service that has one Redis, pass --nodes 1.", nodes)
		}
		return advice
	}

	if c.usedTestCache() {
		return "go test printed a cached result instead of running the test, so pass -count=1."
	}

	flags := "--network host"
	for _, variable := range c.redlockVariables() {
		name, _, _ := strings.Cut(variable, "=")
		flags += " -e " + name
	}
	plain := ""
	if c.Nodes.Replicas() > 0 {
		plain = "In Plain mode, unset $" + access.ReplicasVariable + ", which that mode rejects. "
	}
	return "It must connect to $REDLOCK_ADDRS, as redlock.DialEnv and redlock run do. " + plain +
		"The nodes listen on 127.0.0.1, so start a container with: docker run --rm " + flags + " IMAGE."
}

func (c *run) usedTestCache() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.result.digest.cached && c.result.ExitCode == 0 // Failures are never cached.
}

// requirements states the settings that a client must have to lock on the nodes.
func (c *run) requirements() string {
	replicas := "no Config.Replicas (for 2 replicas, pass --nodes sentinel)"
	if n := c.Nodes.Replicas(); n > 0 {
		replicas = fmt.Sprintf("a Config.Replicas of %d (in Plain mode, unset $%s)", n, access.ReplicasVariable)
	}

	deployment := "no Config.Deployment (or pass --deployment)"
	if c.Deployment != "" {
		deployment = "the deployment " + chaos.Quote(c.Deployment)
	}

	database := "database 0"
	if n := c.databases(); n > 1 {
		database = fmt.Sprintf("a database from 0 to %d", n-1)
	}

	login := "no password"
	if c.Nodes.Layout != testbed.Independent && !slices.Contains(c.Nodes.Variants, testbed.NoLogins) {
		login = "the user in $CHAOS_REDIS_USERNAME"
	}

	return fmt.Sprintf("These nodes require %s, %s, %s, %s, no TLS, and every address in $REDLOCK_ADDRS.", replicas, deployment, database, login)
}

// databases returns how many databases a command can lock in. A cluster has only one, and the manual's
// user for Sentinel needs no other.
func (c *run) databases() int {
	if c.Nodes.Layout != testbed.Independent || c.Nodes.Kind == testbed.Embedded {
		return 1
	}
	return 16 // Redis's default
}

// initDatabases sets up the other databases like the first. Each stores its own settings, so a client would
// otherwise face a restart wait, and its TTLs would not be capped.
func (c *run) initDatabases(ctx context.Context) error {
	if c.databases() == 1 {
		return nil
	}
	for _, n := range c.Bed.Nodes() {
		if err := n.CopyKeys(ctx, c.databases()); err != nil {
			return err
		}
	}
	return nil
}
