package redlock_test

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/alicebob/miniredis/v2"

	"github.com/quorumlock/quorumlock/internal/testutil"
	"github.com/quorumlock/quorumlock/redlock"
)

// setEnv sets the given REDLOCK_ environment variables for the test, and clears all others.
func setEnv(t *testing.T, variables ...string) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "REDLOCK_") {
			t.Setenv(name, "")
		}
	}
	for _, variable := range variables {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv("REDLOCK_"+name, value)
	}
}

// DialEnv reads nodes and settings from the environment. Config takes precedence.
func TestDialEnv(t *testing.T) {
	addrs := []string{miniredis.RunT(t).Addr(), miniredis.RunT(t).Addr(), miniredis.RunT(t).Addr()}
	dial := func(cfg redlock.Config) *redlock.Locker {
		cfg.Logger = silent
		cfg.NodeTimeout = 10 * time.Second
		l, err := redlock.DialEnv(cfg)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = l.Close() })
		return l
	}
	setEnv(t, "ADDRS=\ufeff"+strings.Join(addrs, ", ")+"\r\n", "MAX_TTL=8s\r", "DEPLOYMENT=shop")
	l := dial(redlock.Config{})
	if err := l.SkipRestartWait(t.Context()); err != nil {
		t.Fatal(err)
	}
	if ttl := testutil.Lock(t, l, "k").TTL(); ttl != 8*time.Second {
		t.Errorf("got a TTL of %v, want REDLOCK_MAX_TTL", ttl)
	}
	for want, cfg := range map[string]redlock.Config{
		`set up for Deployment "shop", but this client has "mail"`: {Deployment: "mail"},
		"set up for MaxTTL 8s, but this client has 4s":             {MaxTTL: 4 * time.Second},
	} {
		if _, err := dial(cfg).TryLock(t.Context(), "other"); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}

// DialEnv's errors explain the problem, and never include a password.
func TestDialEnvErrors(t *testing.T) {
	for want, variables := range map[string][]string{
		"redlock: no nodes: set REDLOCK_ADDRS": nil,
		`invalid REDLOCK_MAX_TTL "10"`:         {"ADDRS=a", "MAX_TTL=10"},
		"the password file":                    {"ADDRS=a", "PASSWORD_FILE=testdata/sesame"},
		"the address of node 2":                {"ADDRS=a,locks:sesame@b:x"},
		"REDLOCK_TLS":                          {"ADDRS=a", "TLS=maybe"},
	} {
		setEnv(t, variables...)
		_, err := redlock.DialEnv(redlock.Config{})
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "sesame") {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
