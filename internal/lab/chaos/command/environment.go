package command

import (
	"fmt"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file tells the command how to reach the nodes.

// connectionVariable matches the variables that describe other nodes, such as the user's real ones.
var connectionVariable = regexp.MustCompile(`^(REDLOCK_(ADDRS|USER|PASSWORD\w*|TLS\w*|SENTINEL_\w+|MAX_TTL|DEPLOYMENT|REPLICAS)|CHAOS_REDIS_\w+)=`)

func (c *run) environment() []string {
	return slices.Concat(slices.DeleteFunc(os.Environ(), connectionVariable.MatchString), c.redlockVariables(), c.clientVariables())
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
		advice := "It must lock with this library, with SET NX or with a script that stores an owner."
		if nodes := len(c.addrs); nodes > 1 {
			advice += fmt.Sprintf(" The %d nodes are independent servers; for a service that has one Redis, pass --nodes 1.", nodes)
		}
		return advice
	}
	flags := "--network host"
	for _, variable := range c.redlockVariables() {
		name, _, _ := strings.Cut(variable, "=")
		flags += " -e " + name
	}
	return "It must connect to $REDLOCK_ADDRS, as redlock.DialEnv and redlock run do. " +
		"The nodes listen on 127.0.0.1, so start a container with: docker run --rm " + flags + " IMAGE."
}
