package inspect

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/members"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
	"github.com/quorumlock/quorumlock/internal/timing"
)

// validateServer returns the member for a server, or an error if it cannot be a node. It changes
// nothing, so a new server's member has no ID yet.
//
// A server that is already a node is returned as it appears in the configuration. Such a server must
// not have moved: an empty server at the old address could be assigned the same ID, and one member
// would then vote twice.
func (o *operator) validateServer(ctx context.Context, addr string) (members.Member, error) {
	m := o.group.Members.Load()
	client := o.group.Connect(ctx, addr)
	defer client.Close()

	info, err := members.ReadInfo(ctx, client, m.Stored(), schema.Update{})
	if err != nil {
		return members.Member{}, withLoginHint(nodeerr.Explain(err, o.cfg.Timeout))
	}
	ahead := time.Until(time.UnixMicro(info.Clock))
	if err := o.checkFitness(ctx, m, client, info); err != nil {
		return members.Member{}, err
	}

	present := m.Conf.Remaining()
	if at := slices.IndexFunc(present, func(known members.Member) bool { return known.ID == info.ID }); at >= 0 {
		known := present[at]
		leads := func(old string) bool { return o.leadsTo(ctx, old, info) }
		if !known.HasAddr(addr) && !slices.ContainsFunc(known.Addrs, leads) {
			return members.Member{}, fmt.Errorf("contains the data of the node at %s: use an empty server", known.Addrs[0])
		}
		return known, nil
	}

	// Running clients do not judge a node that joins.
	isChosen := o.settingsAfter(m).Replicas > 0 || o.next.Replicas == NoReplicas || o.Given.IgnoresReplicas
	if info.Replicas > 0 && !isChosen {
		return members.Member{}, fmt.Errorf("has replicas, so a failover could give a key two holders: "+
			"pass --replicas %d, or --replicas 0 to accept that risk", info.Replicas)
	}

	// In the joint configuration, nodes whose clocks are far ahead would refuse all locks.
	if off := (ahead - o.clocksAhead).Abs(); off > schema.MaxAhead {
		return members.Member{}, fmt.Errorf("its clock differs from the current nodes' clocks by %v: %v", off.Round(time.Second), advice.CorrectClock)
	}
	return members.Member{ID: info.ID, Addrs: []string{addr}}, nil
}

// withLoginHint says where a new node's credentials belong, if it has rejected those that were sent.
func withLoginHint(why *nodeerr.Error) error {
	if why.Code != nodeerr.WrongPassword && why.Code != nodeerr.NeedsPassword {
		return why
	}
	return fmt.Errorf("%w; if it has its own password, first add its URL to every client's addresses and to --addr", why)
}

// checkFitness returns an error if a server could not vote in this deployment after the change.
func (o *operator) checkFitness(ctx context.Context, m *members.Members, client *redis.Client, info members.Info) error {
	why := cmp.Or(m.Conf.OtherDeployment(info), info.CannotVote())
	dependsOnSetting := why != nil && why.Code == nodeerr.Unconfirmed && !info.Unstored // see checkConfirmers
	if why != nil && !dependsOnSetting {
		return why
	}
	if err := checkConfirmers(ctx, client, info, o.settingsAfter(m).Replicas); err != nil {
		return err
	}
	if err := members.CheckEvalSha(ctx, client); err != nil {
		return err
	}

	if why := o.group.SeveralServers(ctx, client.Options(), client, info); why != nil {
		return why
	}
	if isSharded(ctx, client) {
		return errFencedOnShards
	}
	return nil
}

// leadsTo reports whether an address reaches the server that returned info.
func (o *operator) leadsTo(ctx context.Context, addr string, info members.Info) bool {
	client := o.group.Connect(ctx, addr)
	defer client.Close()
	found, err := members.ReadInfo(ctx, client, o.group.Members.Load().Stored(), schema.Update{})
	sameServer := found.ID == info.ID && found.Run == info.Run
	return err == nil && sameServer
}

// check checks the nodes, and records their names and their median clock offset.
func (o *operator) check(ctx context.Context) (*members.Members, []members.Health) {
	m, all := o.group.Check(ctx)
	o.names.record(m)
	if offsets := members.ClockOffsets(all); len(offsets) > 0 {
		o.clocksAhead = timing.Median(offsets)
	}
	return m, all
}

// checkSingleNode returns an error if the deployment has a single node that could lose its data in a
// restart. Such a loss during a change is unsafe, because no other node has a record of the change.
func checkSingleNode(ctx context.Context, m *members.Members) error {
	if len(m.Voters) > 1 || m.Settings().Replicas > 0 {
		return nil
	}
	only := m.Voters[0]
	if members.CheckPersistence(ctx, only.Client()) != nil {
		return fmt.Errorf("%s must not restart until the change is complete, or two clients could hold the same key", only.Addr())
	}
	return nil
}
