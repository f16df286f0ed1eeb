package testbed

import (
	"context"

	"github.com/redis/go-redis/v9"
)

// Appendfsync returns the node's appendfsync setting, or "off" if it has no append-only file.
func (n *Node) Appendfsync(ctx context.Context) (setting string, err error) {
	err = n.ask(ctx, "read the configuration of", func(client *redis.Client) error {
		config, err := client.ConfigGet(ctx, "append*").Result()
		setting = config["appendfsync"]
		if config["appendonly"] == "no" {
			setting = "off"
		}
		return err
	})
	return setting, err
}
