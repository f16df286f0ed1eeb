package node

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// maxArguments is the length of the longest command in Plain mode.
const maxArguments = 7

// pipeline collects the commands of one batch in Plain mode. It reuses them for later batches, because
// each request has its own command on every node, and allocating those would dominate the client's time.
type pipeline struct {
	commands []redis.Cmder
	free     [maxArguments + 1][]*redis.Cmd // by number of arguments

	scripts    *scriptCache // shared by all pipelines of a node
	misses     int          // scripts.misses when the commands were added
	hasRenewal bool         // one of the commands is a renewal

	ttl     time.Duration // the last TTL that was formatted
	ttlText any
}

// scriptCache tracks which scripts a server can be expected to know by their hashes.
type scriptCache struct {
	sent   map[*schema.PlainScript]bool // the scripts whose source was sent since the last miss or outage
	misses int                          // how often that expectation was wrong on this connection
}

// mostScriptMisses is the number of misses after which every call includes its source. One miss follows a
// restart or SCRIPT FLUSH. More mean that the address leads to several servers, or lacks EVALSHA.
const mostScriptMisses = 3

// eval appends a call of a script with one key. It sends the script's hash if the server should know it.
func (p *pipeline) eval(s *schema.PlainScript, key any, args ...any) *redis.Cmd {
	p.misses = p.scripts.misses
	needsSource := !p.scripts.sent[s] || p.misses >= mostScriptMisses

	// Each pipeline loads the renewal script itself. Resending after NOSCRIPT could reorder a lease's
	// renewals, and a holder on a slow link has no time for it (R9).
	if s == schema.PlainRenew && !p.hasRenewal {
		p.hasRenewal = true
		needsSource = true
	}

	all := make([]any, 0, maxArguments)
	if needsSource {
		p.scripts.sent[s] = true
		all = append(all, "eval", &s.Source, "1", key)
	} else {
		all = append(all, "evalsha", &s.Hash, "1", key)
	}
	return p.add(append(all, args...)...)
}

// millis returns ttl as an argument. Most requests have the same TTL, so it is formatted only once.
func (p *pipeline) millis(ttl time.Duration) any {
	if ttl != p.ttl || p.ttlText == nil {
		p.ttl = ttl
		p.ttlText = strconv.FormatInt(ttl.Milliseconds(), 10)
	}
	return p.ttlText
}

// missedScript reports whether one of the commands must be resent with its script's source.
func (p *pipeline) missedScript(commands ...*redis.Cmd) bool {
	if !slices.ContainsFunc(commands, isHashRejected) {
		return false
	}

	// All commands that were built on the same expectation count as one miss.
	if p.misses == p.scripts.misses {
		p.scripts.misses++
	}
	clear(p.scripts.sent)
	return true
}

// isHashRejected reports whether cmd, which may be nil, has failed because the server lacks its script or
// does not allow EVALSHA.
func isHashRejected(cmd *redis.Cmd) bool {
	if cmd == nil || cmd.Err() == nil || cmd.Name() != "evalsha" {
		return false
	}
	return redis.HasErrorPrefix(cmd.Err(), "NOSCRIPT") || strings.Contains(strings.ToLower(cmd.Err().Error()), "evalsha")
}

// add appends a command, which is valid until reset.
func (p *pipeline) add(args ...any) *redis.Cmd {
	free := &p.free[len(args)]
	var cmd *redis.Cmd
	if last := len(*free) - 1; last >= 0 {
		cmd = (*free)[last]
		*free = (*free)[:last]
	} else {
		cmd = redis.NewCmd(context.Background(), make([]any, len(args))...)
	}

	copy(cmd.Args(), args)
	p.commands = append(p.commands, cmd)
	return cmd
}

// send sends the commands, and returns the first error.
func (p *pipeline) send(l *link) error {
	ctx := l.node.ctx
	login := l.credentials.takeLogin(ctx)

	// A single command is cheaper than a pipeline.
	if login == nil && len(p.commands) == 1 {
		return l.client.Process(ctx, p.commands[0])
	}

	if login != nil {
		_ = l.pipe.Process(ctx, login)
		defer l.confirmLogin(login)
	}
	_ = l.pipe.BatchProcess(ctx, p.commands...)
	_, err := l.pipe.Exec(ctx)
	return err
}

// reset discards the commands and their results.
func (p *pipeline) reset() {
	for _, sent := range p.commands {
		cmd := sent.(*redis.Cmd)
		clear(cmd.Args())
		cmd.SetVal(nil)
		cmd.SetErr(nil)
		p.free[len(cmd.Args())] = append(p.free[len(cmd.Args())], cmd)
	}

	p.commands = p.commands[:0]
	p.hasRenewal = false
}
