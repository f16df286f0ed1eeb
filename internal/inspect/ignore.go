package inspect

import "context"

// IgnoreReplicas records on the nodes that an operator has chosen Replicas 0, so that clients don't warn
// about the masters' replicas.
func (d *Deployment) IgnoreReplicas(ctx context.Context) error {
	return d.group.RecordIgnoredReplicas(ctx)
}
