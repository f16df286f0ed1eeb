package sentinel

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/parallel"
)

// This file reads how the servers of a group authenticate to each other, and what they allow their
// replicas and Sentinels to do. servers_check.go evaluates the result.

// Server is one server's replication state and access rules. The checks assume that whatever could not be
// read is correct.
type Server struct {
	Addr string
	Err  error // the reason why something could not be read

	info       map[string]string   // the fields of INFO
	login      *login              // what the server sends to its master, or nil if that is unknown
	sentinels  []string            // the users that Sentinels are connected as
	users      map[string]user     // the users of the Sentinels and of all the group's logins
	categories map[string][]string // the ACL categories of each command
	// byCertificate is set if the server can derive a client's user from its TLS certificate.
	byCertificate bool
}

// login is a server's masteruser and masterauth. The password itself is not kept, so it cannot be printed.
type login struct {
	name string // empty if masteruser is not set
	hash string // in the format of ACL GETUSER, or empty if masterauth is not set
}

// user returns the user that the replica acts as. Without a password, a replica does not authenticate.
func (l login) user() string {
	if l.name == "" || l.hash == "" {
		return "default"
	}
	return l.name
}

// user is a reply to ACL GETUSER. It has no flags if the user does not exist.
type user struct {
	flags, hashes []string
	selectors     []selector // including the root permissions
}

type selector struct {
	commands string
	channels []string
}

// ReadServers reads the servers of a group, and returns them in the same order. It changes nothing, and
// never uses the passwords that it reads.
func ReadServers(ctx context.Context, clients []*redis.Client) []Server {
	type reading struct {
		Server
		client *redis.Client
	}
	all := parallel.Map(clients, func(client *redis.Client) reading {
		s := Server{Addr: client.Options().Addr, users: map[string]user{}}
		if s.Err = s.readInfo(ctx, client); s.Err == nil {
			s.Err = cmp.Or(s.readLogin(ctx, client), s.readSentinels(ctx, client))
		}
		return reading{s, client}
	})
	var logins []string
	for _, r := range all {
		if r.login != nil {
			logins = append(logins, r.login.user())
		}
	}
	return parallel.Map(all, func(r reading) Server {
		if r.info != nil {
			r.Err = cmp.Or(r.Err, r.readUsers(ctx, r.client, slices.Concat(logins, r.sentinels)))
		}
		return r.Server
	})
}

func (s *Server) readInfo(ctx context.Context, client *redis.Client) error {
	text, err := client.Info(ctx).Result()
	if err != nil {
		return err
	}
	s.info = map[string]string{}
	for line := range strings.Lines(text) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), ":")
		s.info[name] = value
	}
	return nil
}

func (s *Server) readLogin(ctx context.Context, client *redis.Client) error {
	config := map[string]string{}
	for _, name := range []string{"masteruser", "masterauth", "tls-auth-clients-user"} { // Redis 6.2 takes one at a time.
		reply, err := client.ConfigGet(ctx, name).Result()
		if err != nil {
			return err
		} else if value, ok := reply[name]; ok {
			config[name] = value
		}
	}
	s.byCertificate = cmp.Or(config["tls-auth-clients-user"], "off") != "off"
	if password, ok := config["masterauth"]; ok {
		s.login = &login{name: config["masteruser"]}
		if password != "" {
			s.login.hash = fmt.Sprintf("%x", sha256.Sum256([]byte(password)))
		}
	}
	return nil
}

func (s *Server) readSentinels(ctx context.Context, client *redis.Client) error {
	clients, err := client.Do(ctx, "CLIENT", "LIST", "TYPE", "normal").Text()
	for _, match := range sentinelClient.FindAllStringSubmatch(clients, -1) {
		s.sentinels = append(s.sentinels, match[1])
	}
	return err
}

func (s *Server) readUsers(ctx context.Context, client *redis.Client, names []string) (err error) {
	query := []any{"COMMAND", "INFO"}
	for _, command := range slices.Concat(replication, monitoring) {
		query = append(query, command)
	}
	if s.categories, err = commandTable(ctx, client, query...); err != nil {
		return err
	}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		reply, err := client.Do(ctx, "ACL", "GETUSER", name).Slice()
		if err != nil && !errors.Is(err, redis.Nil) {
			return err
		}
		s.users[name] = parseUser(reply)
	}
	return nil
}

// parseUser parses a reply to ACL GETUSER, or one of the selectors in it.
func parseUser(fields []any) (u user) {
	var root selector
	for i := 0; i+1 < len(fields); i += 2 {
		switch value := fields[i+1]; fields[i] {
		case "flags":
			u.flags = words(value)
		case "passwords":
			u.hashes = words(value)
		case "commands":
			root.commands = fmt.Sprint(value)
		case "channels":
			root.channels = words(value)
		case "selectors":
			selectors, _ := value.([]any)
			for _, one := range selectors {
				nested, _ := one.([]any)
				u.selectors = append(u.selectors, parseUser(nested).selectors...)
			}
		}
	}
	u.selectors = append(u.selectors, root)
	return u
}

// words returns the elements of an array, or the words of a string. Redis 6.2 lists channels as the former,
// and later versions as the latter.
func words(value any) (all []string) {
	list, isList := value.([]any)
	if !isList {
		return strings.Fields(fmt.Sprint(value))
	}
	for _, word := range list {
		all = append(all, fmt.Sprint(word))
	}
	return all
}
