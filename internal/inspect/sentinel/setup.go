package sentinel

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/redis/go-redis/v9"
)

// This file checks whether a server's configuration lets it take part in a failover. Sentinel promotes a
// replica with one transaction and discards the replies, so it never reports a command that was rejected.

// SetupACL lists the rules that a Redis user needs for a complete [Setup].
const SetupACL = "+command +client|list +acl|getuser +config|get"

var (
	// promotion lists the commands of Sentinel's transaction.
	promotion = []string{"multi", "slaveof", "config|rewrite", "client|kill", "exec"}
	// demotion lists the commands that redlock failover sends, always under their usual names.
	demotion = []string{"multi", "replicaof", "client|pause", "exec"}
)

// Setup is the part of a server's configuration that matters for a failover.
type Setup struct {
	// Err is the reason why part of the configuration could not be read. The checks assume that this
	// part is correct.
	Err error

	addr     string
	missing  map[string]bool     // the commands that the server does not know by their usual names
	renamed  map[string]bool     // those among them that exist under another name
	denied   map[string][]string // the commands that each of the Sentinels' users may not run
	fullSync bool                // it is Redis 6.2 with replica-serve-stale-data no
}

// A Flaw is a setting that gets in the way of a failover.
type Flaw struct{ Text, Fix string }

func (f Flaw) String() string { return f.Text + ": " + f.Fix }

const useACL = "remove the rename-command line, and restrict the command with ACL rules instead"

// CheckPromotion returns a flaw if Sentinel is certain to fail when it promotes this server, or else nil.
func (s Setup) CheckPromotion() *Flaw {
	disabled := func(command string) bool { return s.missing[parent(command)] && !s.renamed[parent(command)] }
	if blocked := blockers(disabled); blocked != nil {
		return &Flaw{fmt.Sprintf("Sentinel cannot promote %s, because that server has disabled %s", s.addr, names(blocked)), useACL}
	}
	for _, user := range slices.Sorted(maps.Keys(s.denied)) {
		if blocked := blockers(func(command string) bool { return slices.Contains(s.denied[user], command) }); blocked != nil {
			return &Flaw{
				fmt.Sprintf("Sentinel cannot promote %s, because the user %q lacks +%s there", s.addr, user, strings.Join(blocked, " +")),
				"grant the permission with ACL SETUSER, and update redis.conf",
			}
		}
	}
	return nil
}

// CheckRenamed returns a flaw if the server has renamed a command that Sentinel needs to promote it, or else
// nil. The promotion may still work, because Sentinel does not reveal which names it is configured with.
func (s Setup) CheckRenamed() *Flaw {
	if blocked := blockers(func(command string) bool { return s.renamed[parent(command)] }); blocked != nil {
		return &Flaw{
			fmt.Sprintf("%s has renamed %s, so Sentinel can promote it only if it knows the new name", s.addr, names(blocked)),
			"check that every sentinel.conf has a matching sentinel rename-command line, or " + useACL,
		}
	}
	return nil
}

// CheckDemotion returns a flaw if redlock failover could not replace this server without a restart wait, or
// else nil.
func (s Setup) CheckDemotion() *Flaw {
	const otherwise = "; until then, use SENTINEL FAILOVER, which causes a restart wait"
	if missing := filter(demotion, func(command string) bool { return s.missing[parent(command)] }); missing != nil {
		return &Flaw{fmt.Sprintf("redlock failover needs %s, which %s has renamed or disabled", names(missing), s.addr), useACL + otherwise}
	}
	if s.fullSync {
		return &Flaw{
			s.addr + " runs Redis 6.2 with replica-serve-stale-data no, so demoting it would force a full sync and a restart wait",
			"set replica-serve-stale-data yes, or upgrade to Redis 7" + otherwise,
		}
	}
	return nil
}

// blockers returns the commands that abort a promotion, given which commands the server rejects.
func blockers(rejects func(command string) bool) []string {
	if rejects("multi") { // There is no transaction then, and SLAVEOF takes effect on its own.
		return filter([]string{"slaveof"}, rejects)
	}
	return filter(promotion, rejects)
}

func filter(commands []string, keep func(string) bool) (kept []string) {
	for _, command := range commands {
		if keep(command) {
			kept = append(kept, command)
		}
	}
	return kept
}

// parent returns a command without its subcommand.
func parent(command string) string {
	name, _, _ := strings.Cut(command, "|")
	return name
}

// names formats commands as they appear in rename-command lines.
func names(commands []string) string {
	var all []string
	for _, command := range commands {
		all = append(all, strings.ToUpper(parent(command)))
	}
	return strings.Join(all, " and ")
}

// ReadSetup reads the configuration of the server at addr. It changes nothing.
func ReadSetup(ctx context.Context, addr string, server *redis.Client) Setup {
	s := Setup{addr: addr, missing: map[string]bool{}, renamed: map[string]bool{}, denied: map[string][]string{}}
	categories, err := s.readCommands(ctx, server)
	if err == nil {
		err = s.readPermissions(ctx, server, categories)
	}
	s.Err = cmp.Or(err, s.readStaleData(ctx, server))
	return s
}

// readCommands finds the renamed and disabled commands, and returns the ACL categories of the others.
func (s *Setup) readCommands(ctx context.Context, server *redis.Client) (map[string][]string, error) {
	commands, query := slices.Concat(promotion, demotion), []any{"COMMAND", "INFO"}
	for _, command := range commands {
		query = append(query, command, parent(command))
	}
	categories, err := commandTable(ctx, server, query...)
	if err != nil {
		return nil, err
	}
	if missing := filter(commands, func(command string) bool { return categories[parent(command)] == nil }); missing != nil {
		// The full table lists a renamed command under its original name, and omits a disabled one.
		all, err := commandTable(ctx, server, "COMMAND")
		if err != nil {
			return nil, err
		}
		for _, command := range missing {
			s.missing[parent(command)], s.renamed[parent(command)] = true, all[parent(command)] != nil
		}
		maps.Copy(categories, all)
	}
	return categories, nil
}

// commandTable sends a form of COMMAND, and returns the ACL categories of each command in the reply.
func commandTable(ctx context.Context, server *redis.Client, query ...any) (map[string][]string, error) {
	const nameAt, categoriesAt, subcommandsAt = 0, 6, 9
	reply, err := server.Do(ctx, query...).Slice()
	table := map[string][]string{}
	for i := 0; i < len(reply); i++ {
		entry, _ := reply[i].([]any) // nil for an unknown command
		if len(entry) <= categoriesAt {
			continue
		}
		categories, _ := entry[categoriesAt].([]any)
		listed := []string{"@all"}
		for _, category := range categories {
			listed = append(listed, fmt.Sprint(category))
		}
		table[fmt.Sprint(entry[nameAt])] = listed
		if len(entry) > subcommandsAt {
			subcommands, _ := entry[subcommandsAt].([]any)
			reply = append(reply, subcommands...)
		}
	}
	return table, err
}

// sentinelClient matches a Sentinel's line in CLIENT LIST, and captures its user.
var sentinelClient = regexp.MustCompile(`(?m) name=sentinel-\S+-cmd .* user=(\S+)`)

// readPermissions finds the users that Sentinels are connected as, and what those users may not run.
// ACL DRYRUN would be simpler, but Redis 6.2 does not have it.
func (s *Setup) readPermissions(ctx context.Context, server *redis.Client, categories map[string][]string) error {
	clients, err := server.Do(ctx, "CLIENT", "LIST", "TYPE", "normal").Text()
	if err != nil {
		return err
	}
	for _, match := range sentinelClient.FindAllStringSubmatch(clients, -1) {
		user := match[1]
		if _, done := s.denied[user]; done {
			continue
		}
		rules, err := readRules(ctx, server, user)
		if err != nil {
			return err
		}
		s.denied[user] = filter(promotion, func(command string) bool {
			return !slices.ContainsFunc(rules, func(r string) bool { return allows(r, command, categories) })
		})
	}
	return nil
}

// readRules returns a user's command rules, followed by those of each of its selectors.
func readRules(ctx context.Context, server *redis.Client, user string) ([]string, error) {
	reply, err := server.Do(ctx, "ACL", "GETUSER", user).Slice()
	var rules []string
	for sets := []any{reply}; len(sets) > 0; sets = sets[1:] {
		fields, _ := sets[0].([]any)
		for i := 0; i+1 < len(fields); i += 2 {
			switch fields[i] {
			case "commands":
				rules = append(rules, fmt.Sprint(fields[i+1]))
			case "selectors":
				selectors, _ := fields[i+1].([]any)
				sets = append(sets, selectors...)
			}
		}
	}
	return rules, err
}

// allows reports whether ACL rules permit a command. The last rule that matches decides.
func allows(rules, command string, categories map[string][]string) (allowed bool) {
	own := categories[command]
	if own == nil { // Before Redis 7, subcommands have no categories of their own.
		own = categories[parent(command)]
	}
	for rule := range strings.FieldsSeq(rules) {
		if name := rule[1:]; name == command || name == parent(command) || slices.Contains(own, name) {
			allowed = rule[0] == '+'
		}
	}
	return allowed
}

// readStaleData sets s.fullSync. Redis 6.2 disconnects its replicas when it is demoted. If it then rejects
// their PSYNC with MASTERDOWN, they discard their replication state.
func (s *Setup) readStaleData(ctx context.Context, server *redis.Client) error {
	const setting = "replica-serve-stale-data"
	info, err := server.Info(ctx, "server").Result()
	if err != nil || !strings.Contains(info, "\nredis_version:6.") {
		return err
	}
	config, err := server.ConfigGet(ctx, setting).Result()
	s.fullSync = config[setting] == "no"
	return err
}
