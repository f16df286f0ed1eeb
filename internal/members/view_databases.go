package members

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
	"github.com/quorumlock/quorumlock/internal/node/schema"
)

// This file keeps a client whose addresses name different databases, as redis://A,B,C/2 does, from mistaking an
// unused database for a node that has lost its data. That database would supersede the healthy node (R2).
//
// Such lists cannot simply be refused, because some deployments were set up with one. Instead, each node's info also
// shows what its server stores in the client's other databases. The client looks only in those that it was given. Any
// other may contain a node's former data, as after SWAPDB, or a copy of it.
//
// Two mistakes remain undetected (A4). A client that names a single database looks in no other, so one that uses database 2
// on all servers is not safe beside a deployment that was set up with redis://A,B,C/2. And a server that has restarted
// empty cannot show which database is right, so a client with a wrong address can set it up first. Clients that name both
// databases are then told to use that one. Otherwise the two databases take over from each other, and clients report
// [ErrTwoServers].

// ErrWrongDatabase is the cause of the error for a node that is in another of the client's databases.
var ErrWrongDatabase = errors.New("wrong database")

// otherDatabases returns the databases of the given addresses except own, in the format of [schema.Update.Databases].
func otherDatabases(given []*redis.Options, own int) string {
	var numbers []string
	for _, o := range given {
		if number := strconv.Itoa(o.DB); o.DB != own && !slices.Contains(numbers, number) {
			numbers = append(numbers, number)
		}
	}
	return strings.Join(numbers, ",")
}

// database is a node that a server stores in another database. Its Info has only the stored values.
type database struct {
	number int
	Info
}

// parseDatabases parses [schema.Info.Databases].
func parseDatabases(text string) (all []database) {
	if text == "" {
		return nil
	}
	for lines := strings.Split(text, "\n"); len(lines) >= 4; lines = lines[4:] {
		number, _ := strconv.Atoi(lines[0]) // The script echoes the client's numbers.
		stored := schema.Info{Meta: lines[1], Nodes: lines[2], Servers: lines[3]}
		stored.ParseKeys()
		all = append(all, database{number, parse(stored)})
	}
	return all
}

// wrongDatabase returns an error if a server needs to be set up or to take over, but its node is in another database.
func (c *census) wrongDatabase(i int) *nodeerr.Error {
	o := c.observed[i]
	looksNew := c.layout.Conf == nil && o.info.IsEmpty()
	for _, d := range o.info.databases {
		switch {
		case o.mustYieldTo(d):
			return databaseError(d.number, o.database)
		case looksNew && c.seemsMeantFor(o, d):
			why := databaseError(d.number, o.database)
			// A node that has yet to answer may store a configuration that proves the addresses right.
			why.Permanent = !slices.ContainsFunc(c.observed, func(o observedState) bool { return !o.info.Answered() })
			return why
		}
	}
	return nil
}

// databaseError does not suggest another name for the deployment. After a typo, that would create a second one.
func databaseError(right, selected int) *nodeerr.Error {
	return &nodeerr.Error{Code: nodeerr.NoDatabase, Permanent: true, Cause: ErrWrongDatabase, Text: fmt.Sprintf(
		"the node is in database %d, but this client selects database %d: set the database for each node, as in HOST:PORT/%[1]d",
		right, selected)}
}

// mustYieldTo reports whether d can vote for the node's member, and the client's database must not take its place.
func (o observedState) mustYieldTo(d database) bool {
	isMember := d.ID != "" && d.ID == o.memberID
	isCurrent := d.generation() == "" || d.generation() >= o.newest
	switch {
	case !isMember || !isCurrent:
		return false
	case o.isSuperseded():
		// Both databases have been the node, so some client has had a wrong address. The one that came first is
		// probably right, and must be able to return.
		return d.servers.NamedAt < o.info.servers.NamedAt
	}
	return o.info.IsEmpty() || o.lacksMemberID()
}

// seemsMeantFor reports whether a client that has found no configuration was probably meant for d's deployment. A
// second deployment that has such addresses on purpose looks the same while it is empty, unless it has another name.
func (c *census) seemsMeantFor(o observedState, d database) bool {
	switch {
	case !d.acceptsName(c.settings.Deployment):
		return false
	case d.Conf == nil: // That deployment is still being set up, or its clients store no configuration.
		return o.database == 0 && c.reachesNodeIn(d.number)
	}
	return c.reachesEmptyNodeOf(d) || c.seemsOmitted(o, d)
}

// reachesNodeIn reports whether one of the client's addresses selects the given database, and finds settings there.
func (c *census) reachesNodeIn(number int) bool {
	return slices.ContainsFunc(c.observed, func(o observedState) bool { return o.database == number && o.info.Meta != "" })
}

// reachesEmptyNodeOf reports whether the client reaches a node of d's deployment that has lost its data. That node
// would have shown the client its configuration. Without it, all the client's databases look like a new deployment.
func (c *census) reachesEmptyNodeOf(d database) bool {
	for _, o := range c.observed {
		if !o.info.IsEmpty() || o.database != d.number {
			continue
		}
		for _, member := range d.Conf.all() {
			isElsewhere := slices.ContainsFunc(o.info.databases, func(other database) bool { return other.ID == member.ID })
			if member.HasAddr(o.addr) && !isElsewhere {
				return true
			}
		}
	}
	return false
}

// seemsOmitted reports whether the client's addresses lack only the number of d's database, because its deployment uses
// that database on every server where it appears. The other servers may be meant to join it.
func (c *census) seemsOmitted(o observedState, d database) bool {
	usesAnother := func(other database) bool { return d.Conf.has(other.ID) && other.number != d.number }
	isMixed := slices.ContainsFunc(c.observed, func(o observedState) bool { return slices.ContainsFunc(o.info.databases, usesAnother) })
	return o.database == 0 && d.Conf.has(d.ID) && !isMixed
}
