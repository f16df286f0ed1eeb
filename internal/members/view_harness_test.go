package members

import (
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/node/connection"
	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file provides the servers of TestViewScenarios. They run the real info script.

const scenarioMaxTTL = 30 * time.Second

// servers are the Redis servers of a scenario, and the addresses that lead to them.
type servers struct {
	t      *testing.T
	now    time.Time
	byHost map[string]string // the label of the server that each host leads to
	list   *Configuration    // the last one that the scenario has mentioned

	isBalanced map[string]bool // the hosts at which an address check finds several servers

	// databases has a node for each database of each server, because an in-memory node's scripts use only one.
	databases map[string]map[int]*memory.Node
}

var errSeveralServers = &nodeerr.Error{Code: nodeerr.WrongServer, Text: "the address routes to multiple servers"}

// address parses HOST or HOST/DATABASE.
func address(word string) *redis.Options {
	host, number, _ := strings.Cut(word, "/")
	database, _ := strconv.Atoi(number)
	return &redis.Options{Addr: host + ":6379", DB: database}
}

func hostOf(addr string) string { return strings.TrimSuffix(addr, ":6379") }

// membersOf parses words of the form ID=ADDRESS.
func membersOf(words []string) (all []Member) {
	for _, word := range words {
		id, at, _ := strings.Cut(word, "=")
		all = append(all, Member{id, []string{address(at).Addr}})
	}
	return all
}

// database returns one of a server's databases, which is empty on first use.
func (s *servers) database(label string, number int) *memory.Node {
	if s.databases[label] == nil {
		s.databases[label] = make(map[int]*memory.Node)
	}
	if s.databases[label][number] == nil {
		s.databases[label][number] = memory.New(label)
		s.t.Cleanup(s.databases[label][number].Close)
	}
	return s.databases[label][number]
}

// readInfo stores update on the server that at leads to, and returns its info.
func (s *servers) readInfo(at *redis.Options, settings schema.Settings, update schema.Update) Info {
	label := s.byHost[hostOf(at.Addr)]
	database := s.database(label, at.DB)
	database.SetTime(s.now)
	client := connection.NewClient(s.t.Context(), &redis.Options{Addr: at.Addr, Dialer: database.Connect}, time.Minute)
	defer client.Close()

	others := strings.FieldsFunc(update.Databases, func(r rune) bool { return r == ',' })
	update.Databases = ""
	info, err := schema.ReadInfo(s.t.Context(), client, settings, update)
	if err != nil {
		s.t.Fatal(err)
	}

	for _, digits := range others {
		number, _ := strconv.Atoi(digits)
		get := func(key string) string {
			value, _ := s.database(label, number).Get(key)
			return value
		}
		if meta := get(schema.MetaKey); meta != "" {
			info.Databases += fmt.Sprintf("%d\n%s\n%s\n%s\n", number, meta, get(schema.NodesKey), get(schema.ServersKey))
		}
	}
	return parse(info)
}

// deploy starts a deployment that has been running for a long time. Member a is server A, and so on.
func (s *servers) deploy(words []string) {
	s.list = &Configuration{Number: 1, Nodes: membersOf(words)}
	record := serversRecord{Newest: make(Generations)}
	for _, m := range s.list.Nodes {
		record.Newest[m.ID] = fmt.Sprintf("%016d/%s", 1, strings.ToUpper(m.ID))
	}

	for _, word := range words {
		id, _, _ := strings.Cut(word, "=")
		_ = s.prepare(word).Set(schema.ServersKey, "1/"+strings.ToUpper(id)+" "+record.encode())
	}
}

// prepare starts the server for ID=ADDRESS, with that ID, the last list and no restart wait.
func (s *servers) prepare(word string) *memory.Node {
	id, word, _ := strings.Cut(word, "=")
	at, label := address(word), strings.ToUpper(id)
	s.byHost[hostOf(at.Addr)] = label

	settings := schema.Settings{MaxTTL: scenarioMaxTTL, Nodes: len(s.list.Nodes)}
	info := s.readInfo(at, settings, schema.Update{})
	meta := schema.Meta{Ready: s.now.Add(-time.Hour), Longest: scenarioMaxTTL, Settings: settings, Run: info.Run, History: info.History}

	database := s.database(label, at.DB)
	_ = database.Set(schema.MetaKey, meta.String())
	_ = database.Set(schema.NodesKey, id+" "+s.listText())
	return database
}

// storeList stores the last list on a server, which keeps its ID.
func (s *servers) storeList(label string) {
	value, _ := s.database(label, 0).Get(schema.NodesKey)
	id, _, _ := strings.Cut(value, " ")
	_ = s.database(label, 0).Set(schema.NodesKey, id+" "+s.listText())
}

func (s *servers) listText() string {
	text, _ := json.Marshal(s.list)
	return string(text)
}
