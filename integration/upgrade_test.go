package main

import (
	"cmp"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// This file follows the changelog's upgrade steps, while a client of the last release holds a lock.

// upgrade is a site whose nodes were set up by the last release.
type upgrade struct {
	*site
	earlier, current string // the two redlock binaries
}

// upgradeStep is what a reader does about one of the changelog's breaking changes.
type upgradeStep struct {
	says    string           // from the changelog
	before  func(u *upgrade) // the situation, in which the last release works
	command string           // what the reader's script runs; a lock by default
	refusal string           // what this revision says to that command until the step has been taken
	follow  func(u *upgrade)
}

var upgradeSteps = map[string]upgradeStep{
	"nothing applies": {follow: func(*upgrade) {}},
	"replicas are counted": {
		says: "redlock nodes set --replicas N", before: attachReplicas, refusal: "has replicas",
		follow: func(u *upgrade) {
			u.program = u.earlier
			u.exits(0, "redlock nodes set --replicas 2")
			u.useReplicas(2)
		},
	},
	"replicas are ignored": {
		says: "REDLOCK_REPLICAS=0", refusal: "has replicas",
		before: func(u *upgrade) {
			attachReplicas(u)
			u.exits(0, "redlock nodes set --replicas 0")
		},
		follow: func(u *upgrade) { exporting("REDLOCK_REPLICAS=0")(u.site) },
	},
	"INFO is granted": {
		says: "+info", refusal: "restarts cannot be detected",
		before: func(u *upgrade) {
			exporting("REDLOCK_USER=locks", "REDLOCK_PASSWORD_FILE=password")(u.site)
			u.nodes[0].must("ACL", "SETUSER", "locks", "-info")
		},
		follow: func(u *upgrade) { u.nodes[0].must("ACL", "SETUSER", "locks", "+info") },
	},
	"every address names its database": {
		says: "A/0,B/0,C/2", refusal: "names no database",
		before: func(u *upgrade) { u.moveTo(u.machines[1].addr(), u.machines[2].addr()+"/2") },
		follow: func(u *upgrade) { u.exportAddresses(u.machines[1].addr()+"/0", u.machines[2].addr()+"/2") },
	},
	"every address has a scheme": {
		says: "rediss://A,redis://B", refusal: "has no scheme",
		before: func(u *upgrade) {
			secured := u.machines[3]
			u.moveTo("rediss://"+secured.addr()+"?tls_ca=ca.crt", u.machines[2].addr())
		},
		follow: func(u *upgrade) {
			u.exportAddresses("rediss://"+u.machines[3].addr()+"?tls_ca=ca.crt", "redis://"+u.machines[2].addr())
		},
	},
	"a stray comma is removed": {
		says: "`A,,C`", refusal: "has an empty address",
		before: func(u *upgrade) { u.exportAddresses("", u.nodes[0].addr()) },
		follow: func(u *upgrade) { u.exportAddresses(u.nodes[0].addr()) },
	},
	"a parameter is removed": {
		says: "`?db=2;protocol=2`", refusal: "has a parameter that cannot be parsed",
		before: func(u *upgrade) { u.exportURLs("redis://ADDR?db=2;protocol=2") },
		follow: func(u *upgrade) { u.exportURLs("redis://ADDR") },
	},
	"an empty flag is omitted": {
		says: `${CA:+--tls-ca "$CA"}`, refusal: "--tls-ca is empty",
		before: func(u *upgrade) { u.flags = `--tls-ca "$CA"` },
		follow: func(u *upgrade) { u.flags = `${CA:+--tls-ca "$CA"}` },
	},
	"--force gets a MaxTTL": {
		says: "as `--max-ttl`", refusal: "was not changed",
		command: "admin 10.0.0.1 SET orders/stuck 6d6cc6ac-5e37-8a35-9b9d-b4a4a0e0d4ac EX 3600; redlock unlock --force --plain orders/stuck",
		follow:  func(u *upgrade) { u.flags = "--max-ttl 30s" },
	},
	"a script runs init": {says: "1.2 times `MaxTTL`", command: "redlock init", follow: func(*upgrade) {}},
	"a server becomes a daemon": {
		says: "`setsid -f`", follow: func(*upgrade) {},
		command: `redlock run orders/free -- setsid -f sh -c 'while [ -e password ]; do sleep 0.1; done' >/dev/null 2>&1`,
	},
	"a script executes its service": {
		says: "`exec` the service", follow: func(*upgrade) {},
		command: `rm -f ready
			"$program" run orders/free -c 'exec sh -c "trap \"exit 0\" HUP; touch ready; while :; do sleep 0.1; done"' &
			until [ -e ready ]; do sleep 0.1; done; kill -HUP $!; wait $!`,
	},
}

// Each step ends its refusal, works with both releases, and costs the old client neither its lease nor its key.
func TestUpgradeSteps(t *testing.T) {
	earlier := lastRelease(t)
	for name, step := range upgradeSteps {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			u := startUpgrade(t, earlier)
			u.wantOutput(read(t, "../CHANGELOG.md"), step.says)
			command := cmp.Or(step.command, "redlock run --wait 1m orders/free -- true")
			if step.before != nil {
				step.before(u)
			}
			u.exits(0, command)
			release := u.hold(u.earlier, "held")

			u.program = u.current
			if step.refusal != "" {
				u.wantOutput(fmt.Sprint(u.succeeds(command)), step.refusal)
			}
			step.follow(u)

			for _, u.program = range []string{u.earlier, u.current} {
				u.exits(0, command)
				u.exits(75, "redlock run --no-wait orders/held -- true")
			}
			u.exits(0, "redlock doctor")
			release()
			u.exits(0, "redlock run --wait 1m orders/held -- true")
		})
	}
}

// Holders of both releases follow a change to a node that they list in advance, with its own credentials.
func TestUpgradeBeforeANodeJoins(t *testing.T) {
	u := startUpgrade(t, lastRelease(t))
	t.Parallel()
	u.wantOutput(read(t, "../CHANGELOG.md"), "give its address its own credentials")
	joining := u.machines[1]
	startEmpty(joining)
	joining.must("ACL", "SETUSER", "joiner", "on", ">secret", "+@all", "~*", "&*")
	joining.must("ACL", "SETUSER", "admin", "off") // The first address's credentials don't work here.
	url := "redis://joiner:secret@" + joining.addr()
	u.exportAddresses(u.nodes[0].addr(), url)

	releaseOld := u.hold(u.earlier, "old")
	releaseNew := u.hold(u.current, "new")
	u.exits(0, "redlock nodes set "+joining.addr())
	crash(u.nodes[0])
	time.Sleep(u.maxTTL) // A holder that had stayed with the old node would lose its lease.

	u.exportAddresses(url)
	for _, u.program = range []string{u.earlier, u.current} {
		u.exits(75, "redlock run --no-wait orders/old -- true")
		u.exits(75, "redlock run --no-wait orders/new -- true")
	}
	releaseOld()
	releaseNew()
}

// startUpgrade sets up one node with the last release, which is then the shell's redlock.
func startUpgrade(t *testing.T, earlier string) *upgrade {
	s := newSite(t)
	u := &upgrade{site: s, earlier: earlier, current: s.program}
	s.program = earlier
	s.maxTTL = redlock.DefaultTTL // The old client's lease must survive a busy machine.
	s.setUpBy(1, "redlock init")
	return u
}

// hold makes a redlock binary hold orders/NAME. The function that it returns checks that the lease has lasted.
func (u *upgrade) hold(program, name string) (release func()) {
	u.program = program
	command := `redlock run --wait 1m orders/NAME -c 'touch NAME; while [ -e NAME ]; do sleep 0.1; done'`
	holder := u.shell(u.t.Context(), command, "NAME", name)
	var output testutil.Buffer
	holder.Stderr = &output
	testutil.Must(u.t, holder.Start())
	u.await("the lock on orders/"+name, func() error {
		_, err := os.Stat(u.path(name))
		return err
	})

	return func() {
		testutil.Must(u.t, os.Remove(u.path(name)))
		if err := holder.Wait(); err != nil {
			u.t.Errorf("the holder of orders/%s has failed: %v: %s", name, err, &output)
		}
	}
}

func attachReplicas(u *upgrade) { u.addReplicas(u.nodes[0], u.numbers(2, 3)...) }

// moveTo sets up a new deployment at addresses of the second and third machines. The fourth machine's address is
// the second one's TLS port.
func (u *upgrade) moveTo(addrs ...string) {
	startEmpty(u.numbers(2, 3)...)
	u.addTLSPort(u.machines[1], u.machines[3])
	u.exportAddresses(addrs...)
	u.exits(0, "redlock init --max-ttl 10s")
}

// addTLSPort makes a running server accept TLS at the address of an unused machine.
func (u *upgrade) addTLSPort(server, at *machine) {
	signer := newAuthority(u.t)
	trust(u.t, u.path("ca.crt"), signer)
	signer.issue(u.t, u.path("node"))
	server.must("CONFIG", "SET", "tls-cert-file", u.path("node.crt"), "tls-key-file", u.path("node.key"),
		"tls-auth-clients", "no", "tls-port", at.port)
}
