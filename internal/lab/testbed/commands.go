package testbed

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"strconv"
)

// commands is a node that is killed and started by user-supplied commands.
type commands struct {
	nodes  Existing
	number int
	addr   string
}

func (c *commands) kill(ctx context.Context) error { return c.run(ctx, c.nodes.KillCommand) }

func (c *commands) start(ctx context.Context, _ Data) error {
	return c.run(ctx, c.nodes.StartCommand)
}

// run runs a command, and kills its process group when ctx is done. The output goes to a file, because
// cmd.Run would wait for a pipe to be closed by any server that the command leaves running.
func (c *commands) run(ctx context.Context, command string) error {
	output, err := os.CreateTemp("", "quorumlock-command-")
	if err != nil {
		return err
	}
	defer os.Remove(output.Name())
	defer output.Close()

	host, port, _ := net.SplitHostPort(c.addr)
	cmd := exec.CommandContext(ctx, "sh", "-c", command)
	bind(cmd)
	cmd.Cancel = func() error { return killGroup(cmd) }
	cmd.Env = append(os.Environ(),
		"REDLOCK_NODE="+strconv.Itoa(c.number),
		"REDLOCK_ADDR="+c.addr,
		"REDLOCK_HOST="+host,
		"REDLOCK_PORT="+port)
	cmd.Stdout, cmd.Stderr = output, output

	if err := cmd.Run(); err != nil {
		text, _ := os.ReadFile(output.Name())
		return fmt.Errorf("command failed: %w: %s", cmp.Or(context.Cause(ctx), err), lastLine(string(text)))
	}
	return nil
}

func (c *commands) pause(context.Context) error         { return ErrUnsupported }
func (c *commands) resume(context.Context) error        { return ErrUnsupported }
func (c *commands) log(context.Context) (string, error) { return "", nil }
func (c *commands) remove() error                       { return nil }
