package main

import (
	"context"
	_ "embed"
	"fmt"
	"os/exec"
	"path/filepath"
)

// workerTags holds this program's build tags, so that its workers are built with the same ones.
var workerTags string

//go:embed base.sh
var baseScript string

// addClients compiles the workers and registers the clients. If base is set, it also registers each
// client as built with that version.
func (r *runner) addClients(ctx context.Context, clients []client, base string) error {
	program, err := buildWorker(ctx, r.dir)
	if err != nil {
		return err
	}
	var baseProgram string
	if base != "" {
		if baseProgram, err = buildBase(ctx, r.dir, base); err != nil {
			return err
		}
	}
	for _, c := range clients {
		if base != "" {
			other := c
			other.Name += before
			other.program = baseProgram
			r.Clients = append(r.Clients, other)
		}
		c.program = program
		r.Clients = append(r.Clients, c)
	}
	return nil
}

// buildWorker compiles the worker into dir, with the library of the working tree.
func buildWorker(ctx context.Context, dir string) (program string, err error) {
	program = filepath.Join(dir, "worker")
	cmd := exec.CommandContext(ctx, "go", "build", "-tags", workerTags, "-o", program, "./worker")
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build the worker, which takes integration/peers as the working directory: %w: %s", err, out)
	}
	return program, nil
}

// buildBase compiles the worker into dir, with the library of another directory or revision.
func buildBase(ctx context.Context, dir, base string) (program string, err error) {
	cmd := exec.CommandContext(ctx, "sh", "-c", baseScript, "base.sh", base, dir, workerTags)
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w: %s", base, err, out)
	}
	return filepath.Join(dir, "before"), nil
}
