package main

import (
	"cmp"

	"github.com/spf13/cobra"
)

func newExtend() *cobra.Command {
	cmd := &cobra.Command{Use: "extend [TICKET]", Short: "Keep a lock for longer, and print a new ticket", Args: cobra.MaximumNArgs(1)}
	keep := addFor(cmd, "the ticket is good for `TIME`; the key is free up to a fifth of that later")
	cmd.Flags().String(nameFlag, "", "`NAME` that others are shown for the ticket")
	return onNodes(cmd, func(c *call) error {
		old, err := c.givenTicket()
		if err != nil {
			return err
		}
		l, err := c.dial()
		if err != nil {
			return err
		}
		defer l.Close()
		ctx, stop := c.interruptible()
		defer stop()
		lease, err := l.Resume(ctx, old)
		if err != nil {
			return lockFailure(err)
		}
		t := ticket{Key: lease.Key(), Fence: lease.Fence(), Left: float64(cmp.Or(*keep, lease.TTL()).Milliseconds())}
		if t.Ticket, err = lease.DetachFor(ctx, *keep); err != nil {
			return lockFailure(err)
		}
		return c.finish(result{json: t, text: t.Ticket + "\n"})
	})
}
