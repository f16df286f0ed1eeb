package schema

import (
	"cmp"
	"fmt"
	"regexp"
	"strconv"
	"time"
)

// Meta is the value of a node's meta key, quorumlock:meta. Format 1 is:
//
//	READY LONGEST MAXTTL NODES DEPLOYMENT DURABLE RUN HISTORY
//
// If Replicas is set, "REPLICAS LINKS" is appended. Clients without replica support treat such a
// value as a newer format, so they never lock without confirmation. A value in a newer format may
// start with the oldest version that understands it, such as v2.0.0.
//
// Scripts parse and format the same value with lua/meta.lua.
type Meta struct {
	// Ready is when the node starts granting locks, or when it received its configuration if that is
	// later. It is stored as 16 digits, in µs on the node's own clock.
	Ready time.Time
	// Longest is the longest TTL that the last restart wait covers. It is stored in ms.
	Longest time.Duration
	// Settings holds the deployment's settings. MaxTTL is stored in ms, and an empty Deployment is
	// stored as "-". The name may end with [Upgrade].
	Settings Settings
	// Durable is the durable mark, which means that a restart loses no data. It is stored as 1 or 0.
	Durable bool
	// Run is the run ID of the server process that wrote the value, or "-" if it is unknown.
	Run string
	// History is "REPLID/EVICTED". It changes on every promotion or eviction. REPLID is "-" unless the
	// server is a promoted replica.
	History string
	// Links is the total number of replica connections as of the last time the node's info was read
	// (R13). It is stored only if Replicas is set.
	Links int64
}

var metaForm = regexp.MustCompile(`^(?P<ready>\d+) (?P<longest>\d+) (?P<maxTTL>\d+) (?P<nodes>\d+) (?P<deployment>\S+) ` +
	`(?P<durable>\d) (?P<run>\S+) (?P<history>\S+/\S+)(?: (?P<replicas>\d+) (?P<links>\d+))?$`)

// ParseMeta parses the value of a meta key. It returns the zero Meta and false if the value is empty
// or in a different format.
func ParseMeta(value string) (Meta, bool) {
	match := metaForm.FindStringSubmatch(value)
	if match == nil {
		return Meta{}, false
	}

	text := func(name string) string { return match[metaForm.SubexpIndex(name)] }
	number := func(name string) int64 {
		n, _ := strconv.ParseInt(text(name), 10, 64) // An omitted field is 0.
		return n
	}

	m := Meta{
		Ready:   time.UnixMicro(number("ready")),
		Longest: time.Duration(number("longest")) * time.Millisecond,
		Settings: Settings{
			MaxTTL:   time.Duration(number("maxTTL")) * time.Millisecond,
			Nodes:    int(number("nodes")),
			Replicas: int(number("replicas")),
		},
		Durable: text("durable") == "1",
		Run:     text("run"),
		History: text("history"),
		Links:   number("links"),
	}
	if name := text("deployment"); name != "-" {
		m.Settings.Deployment = name
	}
	return m, true
}

// String returns the value in its stored form.
func (m Meta) String() string {
	s := m.Settings
	durable := 0
	if m.Durable {
		durable = 1
	}

	value := fmt.Sprintf("%016d %d %d %d %s %d %s %s", m.Ready.UnixMicro(), m.Longest.Milliseconds(),
		s.MaxTTL.Milliseconds(), s.Nodes, cmp.Or(s.Deployment, "-"), durable, m.Run, m.History)
	if s.Replicas > 0 {
		value += fmt.Sprintf(" %d %d", s.Replicas, m.Links)
	}
	return value
}
