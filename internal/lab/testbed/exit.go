package testbed

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"syscall"
	"time"
)

// This file explains why a container does not respond: it has exited, or its port is out of reach.

// These are how long a new server may listen before its port must respond here. Colima and Docker Desktop
// forward ports from a VM, which takes seconds. Giving up early on a port that is still closed costs little
// if there is a fallback.
var (
	portPatience         = 15 * time.Second
	optionalPortPatience = 6 * time.Second
)

// awaitAnswer calls wait, which blocks until the server responds, and interrupts it once that is hopeless.
func (c *container) awaitAnswer(ctx context.Context, wait func(context.Context) error) error {
	var listening time.Time // when its log first said so
	check := func(ctx context.Context) error {
		if err := c.checkRunning(ctx); err != nil || c.run == nil || c.wasReached {
			return err
		}
		if listening.IsZero() {
			if log, _ := c.log(ctx); isListening(log) {
				listening = time.Now()
			}
		} else if c.isOutOfReach(time.Since(listening)) {
			return errRemoteEngine
		}
		return nil
	}

	if err := whileChecking(ctx, check, wait); err != nil {
		return err
	}
	c.wasReached = true
	c.up.Store(true)
	return nil
}

// isOutOfReach reports whether to give up on a server that has listened for this long without responding.
func (c *container) isOutOfReach(waited time.Duration) bool {
	if waited <= c.patience {
		return false
	}
	conn, err := net.DialTimeout("tcp", localAddr(c.port), time.Second)
	if err != nil {
		return true
	}
	_ = conn.Close()
	return waited > portPatience // A forwarder may accept connections before it can relay them.
}

// CheckContainers returns an error that quotes the log of a container that has exited by itself, if any.
func (b *Bed) CheckContainers(ctx context.Context) error {
	b.mu.Lock()
	containers := slices.Clone(b.containers)
	b.mu.Unlock()

	for _, c := range containers {
		if !c.up.Load() {
			continue
		}
		if err := c.checkRunning(ctx); err != nil && c.up.Load() { // A fault may have killed it meanwhile.
			return fmt.Errorf("the server on port %d: %w", c.port, err)
		}
	}
	return nil
}

// checkRunning returns an error if the engine says that the container has exited.
func (c *container) checkRunning(ctx context.Context) error {
	found, err := c.pool.Client.InspectContainerWithContext(c.id, ctx)
	if err != nil || found.State.Running || found.State.Paused || found.State.Restarting {
		return nil
	}

	exited := fmt.Sprint("the container exited with status ", found.State.ExitCode)
	if c.run == nil { // Redis logs the line of its configuration that it rejects, which may contain a password.
		return fmt.Errorf("%s; see docker logs %.12s", exited, c.id)
	}
	log, err := c.log(ctx)
	if err != nil {
		return errors.Join(errors.New(exited), err)
	}

	const quoted = 3 // The last line is often just "Aborting".
	lines := strings.Split(strings.TrimSpace(log), "\n")
	end := strings.Join(lines[max(0, len(lines)-quoted):], " | ")
	if strings.Contains(end, "Address already in use") {
		return fmt.Errorf("%s: %w", exited, syscall.EADDRINUSE)
	}
	return fmt.Errorf("%s; its log ends with %q", exited, end)
}
