package command

import (
	"context"
	"fmt"
	"time"

	"github.com/quorumlock/quorumlock/internal/timing"
)

// This file ends a run that can no longer be recorded.

// watchDisk rules out a pass and calls stop if the disk fills up or output is lost. It checks once more when
// ctx is done.
func (c *run) watchDisk(ctx context.Context, stop func()) {
	for running := true; running; {
		running = timing.Sleep(ctx, 250*time.Millisecond)
		if err := c.diskError(); err != nil {
			c.diskFailed = true
			c.Hint("%v", err)
			c.Trouble(err.Error())
			stop()
			return
		}
	}
}

func (c *run) diskError() error {
	c.mu.Lock()
	err := c.logErr
	c.mu.Unlock()

	if err != nil {
		return fmt.Errorf("the command's output could not be saved: %w", err)
	}
	return c.CheckDisk()
}
