package inspect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/access"
	"github.com/quorumlock/quorumlock/internal/node"
	"github.com/quorumlock/quorumlock/quorum"
	"github.com/quorumlock/quorumlock/redlock"
)

// Step is what a change of the nodes does, or waits for.
type Step struct {
	Text string
	Left time.Duration // 0: it is done, or that is not known
}

// Listed is the deployment's list of nodes, and their state.
type Listed struct {
	Status
	Number     int64    `json:"number"`          // of the list; each change makes a larger one
	Complete   bool     `json:"complete"`        // false during a change, and after one that failed
	Error      string   `json:"error,omitempty"` // why it is not
	Old        []string `json:"old,omitempty"`   // while a change is under way: the nodes before it
	Next       []string `json:"next,omitempty"`  // and those that remain
	MaxTTL     float64  `json:"max_ttl_ms"`
	Deployment string   `json:"deployment"`
}

// Nodes returns the list that the nodes have.
func (d *Deployment) Nodes(ctx context.Context) Listed {
	m, all := d.group.Check(ctx)
	l := Listed{Status: d.status(m, all), Number: m.Number, Complete: true, MaxTTL: ms(m.MaxTTL), Deployment: m.Settings().Deployment}
	if m.List != nil && m.List.Next != nil {
		l.Complete, l.Old, l.Next = false, (&node.List{Nodes: m.List.Nodes}).Addrs(), m.List.Addrs()
	}
	return l
}

// NoName is the Deployment that takes a deployment's name away: see [Deployment.Change].
const NoName = "-"

// operator is one who changes the nodes.
type operator struct {
	*Deployment
	to   []*redis.Options
	next node.Settings
	step func(Step)

	said   string
	saidAt time.Time
}

// Change replaces the nodes and the settings of the deployment while clients run (R10), and tells
// step what it does. After an error, or the end of ctx, the same call goes on, also from elsewhere.
//
// to has the addresses of the next nodes, which are reached as the present ones are. If to is
// empty, the nodes stay. A setting that is zero in next stays, also if another operator has just
// changed it.
func (d *Deployment) Change(ctx context.Context, to []string, next node.Settings, step func(Step)) error {
	if d.cfg.Plain {
		return errors.New("nodes have no list in mode Plain: stop all clients, and give them other nodes")
	}
	options, err := access.Options(to, nil)
	if err != nil {
		return err
	}
	l, err := d.Dial()
	if err != nil {
		return err
	}
	defer l.Close()
	o := &operator{Deployment: d, to: options, next: next, step: step}
	// The lock is lost if this machine was paused, or too few nodes granted locks for a while.
	for lost := false; ; lost = true {
		lease, err := l.TryLock(ctx, node.ChangeKey)
		if held := errors.Is(err, redlock.ErrHeld); held || err != nil && lost {
			text := fmt.Sprintf("waits until a majority of the nodes grants locks: %v", err)
			if who, _ := errors.AsType[interface {
				error
				Owner() string
			}](err); held {
				text = fmt.Sprintf("waits for another operator, whose lock is %v", who)
			}
			step(Step{Text: text})
			lease, err = l.Lock(ctx, node.ChangeKey)
		}
		if err == nil {
			err = o.change(ctx, lease)
		}
		if !errors.Is(err, redlock.ErrLost) {
			return err
		}
	}
}

// wait says what the change waits for, again every 10 s, and pauses.
func (d *operator) wait(ctx context.Context, text string, left time.Duration) error {
	digit := func(r rune) bool { return '0' <= r && r <= '9' }
	kind := strings.Join(strings.FieldsFunc(text, digit), "") // how long it takes changes all the time
	if kind != d.said || time.Since(d.saidAt) >= 10*time.Second {
		d.step(Step{Text: text, Left: left})
		d.said, d.saidAt = kind, time.Now()
	}
	select {
	case <-time.After(min(max(left, time.Second), 5*time.Second)):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// change is Change for as long as the operator's lock lasts.
func (d *operator) change(ctx context.Context, lease *redlock.Lease) (err error) {
	defer func() {
		if lost := lease.Unlock(ctx); err != nil && errors.Is(lost, redlock.ErrLost) {
			err = lost
		}
	}()
	ctx = lease.Context(ctx)
	var nodes []node.Member // those that shall remain; nil until they are prepared
	var old []node.Member   // those of the lists that were replaced
	begun := false
	for number := int64(lease.Fence()); ; number++ { // the next 127 are this lease's as well
		m, all := d.group.Check(ctx)
		var list *node.List // the next one
		switch {
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case !m.Confirmed(all) && begun: // some may be back soon, while the lock lasts
			_ = d.wait(ctx, d.missing(m, all), 0)
			continue
		case !m.Confirmed(all):
			return errors.New(d.missing(m, all))
		case m.List == nil:
			return errors.New("the nodes have no list yet, which they get when all of them answer: if one is gone for good, start an empty server at its address")
		case m.List.Next == nil:
			if nodes == nil {
				if nodes, err = d.prepare(ctx, m.List); err != nil {
					return err
				}
			}
			present := m.Settings()
			next := node.Settings{MaxTTL: cmp.Or(d.next.MaxTTL, present.MaxTTL), Deployment: cmp.Or(d.next.Deployment, present.Deployment)}
			if next.Deployment == NoName {
				next.Deployment = ""
			}
			if list = m.List.Begin(number, nodes, present, next); list == nil {
				if old = without(old, nodes); len(old) > 0 {
					d.step(Step{Text: fmt.Sprintf("stop the nodes that were removed: %v", &node.List{Nodes: old})})
				}
				return nil
			}
			if why := m.CheckAlone(ctx); why != nil {
				d.step(Step{Text: why.Error()})
			}
		default:
			if err := d.finish(ctx, m.List); err != nil {
				return err
			}
			list = m.List.End()
			old = append(without(old, m.List.Nodes), m.List.Nodes...)
		}
		if err := lease.Err(); err != nil {
			return err
		}
		d.group.Adopt(list)
		begun = true
	}
}

// missing says which nodes a change lacks.
func (d *Deployment) missing(m *node.Members, all []node.Health) string {
	text := "too few nodes answer, or grant locks"
	for _, n := range d.status(m, all).Nodes {
		if !n.Grants {
			text += "; " + n.Addr + ": " + n.Error
		}
	}
	return text
}

func has(nodes []node.Member, id string) bool {
	return slices.ContainsFunc(nodes, func(m node.Member) bool { return m.ID == id })
}

// without returns nodes, which it may change, without the others.
func without(nodes, others []node.Member) []node.Member {
	return slices.DeleteFunc(nodes, func(m node.Member) bool { return has(others, m.ID) })
}

// prepare waits until all servers can be nodes. It returns them as members. The present ones may be
// down.
func (d *operator) prepare(ctx context.Context, list *node.List) (nodes []node.Member, err error) {
	if len(d.to) == 0 {
		return list.Nodes, nil
	}
	var given []string
	for _, o := range d.to {
		given = append(given, node.Addr(o))
	}
	if at := slices.IndexFunc(given, node.IsLocal); at >= 0 && slices.ContainsFunc(slices.Concat(list.Addrs(), given), func(addr string) bool { return !node.IsLocal(addr) }) {
		return nil, fmt.Errorf("%s means another server on each machine: give the address that all clients can use", given[at])
	}
	held, err := d.group.Held(ctx)
	if err != nil {
		return nil, err
	}
	for first := true; ; first = false {
		var longest time.Duration
		var failed []error
		nodes = nil
		for _, addr := range given {
			m, wait, err := d.group.Prepare(ctx, addr, held)
			if why, _ := errors.AsType[*node.Error](err); why != nil && why.Check == "" { // no answer
				if at := slices.IndexFunc(list.Nodes, func(old node.Member) bool { return slices.Contains(old.Addrs, addr) }); at >= 0 {
					m, err = list.Nodes[at], nil
				}
			}
			switch {
			case err != nil:
				failed = append(failed, fmt.Errorf("%s: %w", addr, err))
			case has(nodes, m.ID):
				failed = append(failed, fmt.Errorf("%s: the same server as another one of them", addr))
			}
			nodes, longest = append(nodes, m), max(longest, wait)
		}
		if all, most := len(list.Nodes)+len(without(slices.Clone(nodes), list.Nodes)), quorum.MaxNodes; all > most {
			return nil, fmt.Errorf("%d nodes now and %d then: at most %d together", len(list.Nodes), len(nodes), most)
		}
		slices.SortFunc(nodes, func(a, b node.Member) int { return strings.Compare(a.ID, b.ID) })
		err := errors.Join(failed...)
		if err != nil && first || err == nil && longest == 0 {
			return nodes, err
		}
		text := "new nodes are in their restart wait; clients go on with the old nodes"
		if err != nil {
			text = strings.ReplaceAll(err.Error(), "\n", "; ")
		}
		if err := d.wait(ctx, text, longest); err != nil {
			return nil, err
		}
	}
}

// finish waits until the next nodes of the list can count alone.
func (d *operator) finish(ctx context.Context, list *node.List) error {
	both := fmt.Sprintf("both lists count until all leases are on the new nodes, %v: a lock needs a majority of each list", list)
	if slices.EqualFunc(list.Nodes, list.Next, func(a, b node.Member) bool { return a.ID == b.ID }) {
		both = "waits until every lease has the new settings"
	}
	for {
		text, left := both, d.group.SpreadIn(ctx)
		if left == 0 {
			text = d.group.Carry(ctx)
			m, all := d.group.Check(ctx)
			if s := d.status(m, all); text == "" && s.Granting < s.Need {
				text = d.missing(m, all) // without the old ones, nobody might get a lock
			} else if text == "" {
				return context.Cause(ctx) // if it has ended, some keys may be missing
			}
		}
		if err := d.wait(ctx, text, left); err != nil {
			return err
		}
	}
}
