package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/quorumlock/quorumlock/internal/members"
)

type initFlags struct {
	setup members.Setup
	yes   bool
}

func newInit() *cobra.Command {
	f := &initFlags{}
	cmd := &cobra.Command{Use: "init", Short: "Mark new nodes as new, so that they grant locks at once", Args: noArgs}
	cmd.Flags().BoolVar(&f.setup.Durable, "durable", false, "record that a node loses nothing in a restart")
	cmd.Flags().BoolVar(&f.setup.Change, "change", false, "replace the settings of nodes, or the list of them")
	cmd.Flags().BoolVarP(&f.yes, "yes", "y", false, "with --change: "+yesUsage)
	return onNodes(cmd, f.init)
}

func (f *initFlags) init(c *call) error {
	open := c.open
	if f.setup.Change {
		open = c.follow
	} else if err := c.checkMaxTTL(); err != nil {
		return err
	}
	d, err := open()
	if err != nil {
		return err
	}
	defer d.Close()
	if f.setup.Change && d.Given.Used {
		if l := c.change(d, d.Given.Addrs, d.Given.Settings, f.yes); l.Error != "" {
			return c.finishChange(result{json: l, failed: true})
		}
	}
	s := d.Init(c.ctx, f.setup)
	return c.finish(result{json: s, text: nodesText(s, c.palette), failed: slices.ContainsFunc(s.Nodes, fails)})
}

// checkMaxTTL ends init if the user has asked for a MaxTTL that the nodes do not have. A client
// with a longer one follows the nodes, but init must not seem to have set it.
func (c *call) checkMaxTTL() error {
	asked := c.nodes.maxTTL.Truncate(time.Millisecond)
	if asked == 0 || c.nodes.plain {
		return nil
	}
	d, err := c.open()
	if err != nil {
		return err
	}
	defer d.Close()
	s, refused := d.Status(c.ctx), false
	for i, n := range s.Nodes {
		// The variable is also for clients, which may still have a shorter MaxTTL of earlier times.
		other := n.MaxTTL() < asked || n.MaxTTL() > asked && c.flags.Changed("max-ttl")
		if n.MaxTTL() != 0 && other {
			s.Nodes[i].Error = fmt.Sprintf("set up for MaxTTL %v, and init was given %v: to change it, use redlock nodes set --max-ttl %[2]v", n.MaxTTL(), asked)
			refused = true
		}
	}
	if !refused {
		return nil
	}
	return c.finish(result{json: s, text: eachNodeText(s, c.palette), failed: true})
}
