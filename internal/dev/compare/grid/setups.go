package grid

import (
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

// setup is a deployment, its distance from the process, and the process's settings.
type setup struct {
	name  string
	nodes int
	cfg   redlock.Config
	rtt   time.Duration // round-trip time to the first node; each further node adds a millisecond
	// slowRTT, if set, replaces rtt once the lock is held. It is too slow for new locks.
	slowRTT time.Duration
	// connectLimit is the timeout of the dialer. Without one, only the library limits a dial.
	connectLimit time.Duration
	dialTime     time.Duration // how much longer than a round trip each dial of the process under test takes
	hasHandshake bool          // each dial of the process under test ends with a handshake
	// expiry, if set, applies to every lock. The program then uses only a [Client].
	expiry   time.Duration
	meetsAll bool // it meets every combination of operation, event and timing
}

const ms = time.Millisecond

var plain = redlock.Config{Mode: redlock.Plain}

var setups = []setup{
	{name: "3 nodes", nodes: 3, rtt: ms, connectLimit: redlock.DefaultNodeTimeout, meetsAll: true},
	{name: "1 node", nodes: 1, rtt: ms},
	{name: "2 replicas", nodes: 1, rtt: ms, cfg: redlock.Config{Replicas: 2}},
	{name: "70 ms", nodes: 1, rtt: 70 * ms},
	{name: "300 ms", nodes: 1, rtt: 300 * ms},
	{name: "slows to 700 ms", nodes: 1, rtt: ms, slowRTT: 700 * ms},
	{name: "slows to 1.5 s", nodes: 1, rtt: ms, slowRTT: 1500 * ms},
	{name: "NodeTimeout 100 ms", nodes: 1, rtt: ms, cfg: redlock.Config{NodeTimeout: 100 * ms}},
	{name: "NodeTimeout 2 s", nodes: 1, rtt: ms, cfg: redlock.Config{NodeTimeout: 2 * time.Second}, connectLimit: 2 * time.Second},
	{name: "TTL 3 s", nodes: 1, rtt: ms, cfg: redlock.Config{TTL: 3 * time.Second}},
	{name: "TTL 30 s", nodes: 1, rtt: ms, cfg: redlock.Config{TTL: 30 * time.Second}},
	{name: "Plain", nodes: 1, rtt: ms, cfg: plain, meetsAll: true},
	{name: "Plain, 3 nodes", nodes: 3, rtt: ms, cfg: plain},
	{name: "Plain, 70 ms", nodes: 1, rtt: 70 * ms, cfg: plain},
	{name: "Plain, 300 ms", nodes: 1, rtt: 300 * ms, cfg: plain},
	{name: "Plain, slows to 700 ms", nodes: 1, rtt: ms, slowRTT: 700 * ms, cfg: plain},
}

// timing is when an event begins, relative to the operation.
type timing string

const (
	beforeCall timing = "before the call"
	duringWork timing = "during the work"
	afterWork  timing = "as the work ends"
	atExit     timing = "at exit" // like afterWork, and Close follows immediately
)

var timings = []timing{beforeCall, duringWork, afterWork, atExit}

var onlyBefore = []timing{beforeCall}
