package inspect

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/internal/protocol"
)

// Force ends the lease on a key, and reports whether a majority of the nodes has no lease on it
// any more. by is who does it. The Key says who had the lease, and how long the key stays taken,
// because that holder may be too slow to notice.
//
// Force changes nothing on a node that refuses a client with these settings, nor a key that is not
// a lock. Once it has begun to change keys, the end of ctx does not stop it.
func (d *Deployment) Force(ctx context.Context, key, by string) (k Key, ended bool) {
	s := d.Status(ctx, key)
	before := s.Keys[0]
	if ctx.Err() != nil {
		return before, false
	}
	ctx = context.WithoutCancel(ctx) // each request has a timeout
	var all sync.WaitGroup
	errs := make([]string, len(s.Nodes))
	for i, n := range s.Nodes {
		if n.refusal != "" {
			continue
		}
		all.Go(func() {
			if _, err := ForceOn(ctx, n.at.Client(), key, by, d.within(n)); err != nil {
				errs[i] = n.at.Addr() + ": " + node.Explain(err, n.at.Timeout()).Error()
			}
		})
	}
	all.Wait()
	k = d.Status(ctx, key).Keys[0]
	count := 0
	for _, n := range k.Nodes {
		if n.Over || n.State == Free || n.State == Reserved {
			count++
			k.Left = max(k.Left, n.Left)
		}
	}
	had := before.Holding
	if had.State == Unclear {
		had = before.perhaps
	}
	k.Owner, k.Holder, k.Age, k.Readers = had.Owner, had.Holder, had.Age, had.Readers
	if count < s.Need {
		k.Error = cmp.Or(errs...)
	}
	return k, count >= s.Need
}

var forceScript = script("force")

// ForceOn ends the lease on a key of the one server behind client. It returns who had the lease, if
// that is a client of this library. within is the restart wait: a key of another program that lasts
// longer is not a lock, and stays as it is.
func ForceOn(ctx context.Context, client redis.Scripter, key, by string, within time.Duration) (protocol.Value, error) {
	holder, err := forceScript.Run(ctx, client, []string{key}, protocol.ForcedPrefix+by, within.Milliseconds()).Text()
	return protocol.Value(holder), err
}
