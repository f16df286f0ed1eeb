package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
	"github.com/quorumlock/quorumlock/redlock/fencing"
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
			release := u.holdEarlier()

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

// A program that has taken the library's steps shares keys, jobs and tickets with the last release.
func TestUpgradeStepsOfAProgram(t *testing.T) {
	u := startUpgrade(t, lastRelease(t))
	t.Parallel()
	ctx := t.Context()
	release := u.holdEarlier()

	// Config.TLS needs the node's TLS port.
	secured := u.machines[3]
	u.addTLSPort(u.nodes[0], secured)
	cfg := usual
	cfg.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	cfg.TLS.RootCAs.AppendCertsFromPEM([]byte(read(t, u.path("ca.crt"))))
	if _, err := redlock.Dial([]string{u.url(u.nodes[0])}, cfg); err == nil {
		t.Error("Dial accepts Config.TLS with a redis:// address")
	}
	l := dial(t, []string{"locks:PASSWORD@" + secured.addr()}, cfg)
	testutil.Must(t, l.Init(ctx))
	if _, err := l.TryLock(ctx, "orders/held"); !errors.Is(err, redlock.ErrHeld) {
		t.Errorf("TryLock of the old client's key = %v, want ErrHeld", err)
	}

	// A duration needs its unit.
	testutil.Must(t, l.Once(ctx, "orders/job", 600*time.Second, func(context.Context) error { return nil }))
	u.exits(75, "redlock run --at-least 10m orders/job -- true")

	ticket := strings.TrimSpace(u.exits(0, "redlock lock --for 1h orders/ticket 2>/dev/null"))
	if _, err := l.UnlockTicket(ctx, ticket); err != nil {
		t.Errorf("UnlockTicket of the old client's ticket = %v, want nil", err)
	}

	// The user of the data may use a script's additional key.
	u.wantOutput(read(t, "../CHANGELOG.md"), "`~{account/7}:fence*`")
	u.nodes[0].must("ACL", "SETUSER", "data", "on", ">secret", "+@all", "~account/7", "~{account/7}:fence*")
	data := redis.NewClient(&redis.Options{Addr: u.nodes[0].addr(), Username: "data", Password: "secret"})
	defer data.Close()
	deposit := fencing.NewScript("return redis.call('INCRBY', KEYS[1], 100)")
	testutil.Must(t, deposit.Run(ctx, data, 1, []string{"account/7"}).Err())

	// Close comes after the function, and frees the key for the old client.
	release()
	testutil.Must(t, l.Do(ctx, "orders/held", func(context.Context, *redlock.Lease) error {
		u.exits(75, "redlock run --no-wait orders/held -- true")
		return nil
	}))
	testutil.Must(t, l.Close())
	u.exits(0, "redlock run --no-wait orders/held -- true")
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

// holdEarlier makes the last release hold orders/held. The function that it returns checks that the lease has lasted.
func (u *upgrade) holdEarlier() (release func()) {
	holder := u.shell(u.t.Context(), `redlock run --wait 1m orders/held -c 'touch held; until [ -e done ]; do sleep 0.1; done'`)
	var output testutil.Buffer
	holder.Stderr = &output
	testutil.Must(u.t, holder.Start())
	u.await("the old client's lock", func() error {
		_, err := os.Stat(u.path("held"))
		return err
	})

	return func() {
		write(u.t, u.path("done"), "")
		if err := holder.Wait(); err != nil {
			u.t.Errorf("the old client has failed: %v: %s", err, &output)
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
