package connection

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

// integration/compat also runs these tests with a newer go-redis.

// echoServer is a connection to a server that answers "echo «REPLY»" with REPLY, which is RESP. A reply
// therefore depends on the bytes that were really written, and on their order.
type echoServer struct {
	neverOpened
	// A read ends after byte number faultAt. The next reads return the faults, and then the stream resumes.
	faultAt int
	faults  []error
	// readSize returns the most bytes for one read.
	readSize func() int

	mu       sync.Mutex // guards the fields below
	commands bytes.Buffer
	replies  bytes.Buffer
	position int // the bytes read so far
}

func (s *echoServer) Write(p []byte) (int, error) {
	time.Sleep(time.Duration(len(p)%7) * time.Microsecond) // A write that did not wait its turn would overtake.
	s.mu.Lock()
	defer s.mu.Unlock()

	s.commands.Write(p)
	for {
		command, _, isComplete := strings.Cut(s.commands.String(), "»\r\n")
		if !isComplete {
			break
		}
		s.commands.Next(len(command + "»\r\n"))
		_, reply, _ := strings.Cut(command, "«")
		s.replies.WriteString(reply)
	}
	if bytes.Contains(p, []byte("ping")) {
		s.replies.WriteString("+PONG\r\n")
	}
	return len(p), nil
}

func (s *echoServer) Read(p []byte) (int, error) {
	time.Sleep(time.Millisecond) // Pending writes arrive, so a read can return both parties' replies.
	s.mu.Lock()
	defer s.mu.Unlock()

	size := min(len(p), s.readSize())
	if s.position < s.faultAt {
		size = min(size, s.faultAt-s.position)
	} else if len(s.faults) > 0 {
		err := s.faults[0]
		s.faults = s.faults[1:]
		return 0, err
	}
	n, err := s.replies.Read(p[:size])
	s.position += n
	return n, err
}

// exchange is a client and its guest, which send random commands to an echoServer and check the results.
type exchange struct {
	t      *testing.T
	random *rand.Rand
	server *echoServer
	client *redis.Client
	codec  *Codec
	duplex *Duplex

	want      map[redis.Cmder]string
	toSend    int             // how many pipelines the guest sends at the next opportunities
	pipelines [][]redis.Cmder // the guest's unanswered pipelines

	begins, deadlines, received int // the calls so far
}

func newExchange(t *testing.T, seed uint64, server *echoServer) *exchange {
	e := &exchange{t: t, random: rand.New(rand.NewPCG(seed, 0)), server: server, codec: NewCodec(&redis.Options{}), want: make(map[redis.Cmder]string)}
	e.client = NewHookedClient(t.Context(), &redis.Options{}, time.Hour, Hooks{
		Dial:   func(context.Context, string, string) (net.Conn, error) { return server, nil },
		Asking: func() { e.deadlines++ },
		Guest:  e,

		AvoidsHello: true,
		neverIdle:   true, // An echoServer's reads do not wait for a command.
	})
	return e
}

func (e *exchange) close() {
	_ = e.client.Close()
	e.codec.Close()
	time.Sleep(time.Second) // for the guest's writes
}

func (e *exchange) Begin(d *Duplex) bool {
	e.duplex = d
	e.begins++
	return true
}

func (e *exchange) Await(c net.Conn, p []byte) (int, error) {
	for ; e.toSend > 0; e.toSend-- {
		commands := e.randomCommands()
		e.pipelines = append(e.pipelines, commands)
		e.duplex.Send(e.codec, commands)
	}
	return c.Read(p)
}

func (e *exchange) Received() {
	for _, cmd := range e.pipelines[0] {
		e.check(cmd)
	}
	e.pipelines = e.pipelines[1:]
	e.received++
}

// randomReply returns a reply that contains id unless it is nil, and how its result is printed.
func (e *exchange) randomReply(id int) (resp, printed string) {
	switch e.random.IntN(8) {
	case 0:
		return fmt.Sprintf(":-%d\r\n", id), fmt.Sprint(-id)
	case 1:
		return fmt.Sprintf("+$%d\r\n", id), fmt.Sprint("$", id)
	case 2:
		return fmt.Sprintf("-ERR *%d\r\n", id), fmt.Sprint("ERR *", id)
	case 3:
		return []string{"$-1\r\n", "*-1\r\n"}[id%2], "<nil>"
	case 4, 5:
		resp, printed = e.randomReply(id)
		return "*3\r\n*0\r\n$0\r\n\r\n" + resp, "[[]  " + printed + "]"
	}
	lookalikes := []string{"\r\n", "\n", "\r", "\r\n+OK\r\n", "\r\n*2\r\n", "$9\r\n"}
	value := fmt.Sprint(lookalikes[e.random.IntN(6)], id, lookalikes[e.random.IntN(6)])
	return fmt.Sprintf("$%d\r\n%s\r\n", len(value), value), value
}

func (e *exchange) randomCommands() (commands []redis.Cmder) {
	for range 1 + e.random.IntN(3) {
		commands = append(commands, e.command(e.randomReply(len(e.want)+1)))
	}
	return commands
}

func (e *exchange) command(resp, printed string) *redis.Cmd {
	cmd := redis.NewCmd(e.t.Context(), "echo", "«"+resp+"»")
	e.want[cmd] = printed
	return cmd
}

func isReply(err error) bool { return err == nil || nodeerr.IsServerError(err) }

func (e *exchange) check(cmd redis.Cmder) {
	got, err := cmd.(*redis.Cmd).Result()
	if err != nil && err != redis.Nil {
		got = err
	}
	if fmt.Sprint(got) != e.want[cmd] {
		e.t.Fatalf("with a fault at byte %d, got %.80q, want %.80q", e.server.faultAt, fmt.Sprint(got), e.want[cmd])
	}
}

// roundTrip sends the client's commands, and checks those that get a reply. It returns any I/O error.
func (e *exchange) roundTrip(commands ...redis.Cmder) error {
	pipe := e.client.Pipeline()
	_ = pipe.BatchProcess(e.t.Context(), commands...)
	if _, err := pipe.Exec(e.t.Context()); !isReply(err) {
		for _, cmd := range commands {
			if cmd.Err() == nil && cmd.(*redis.Cmd).Val() != nil {
				e.check(cmd)
			}
		}
		return err
	}
	for _, cmd := range commands {
		e.check(cmd)
	}
	return nil
}

// play runs round trips until the first I/O error. In every third one, only the guest expects replies.
func (e *exchange) play() error {
	err := e.roundTrip(e.randomCommands()...)
	for trip := 1; trip <= 4 && err == nil; trip++ {
		e.toSend = 1 + e.random.IntN(2)
		if trip%3 == 0 {
			err = e.duplex.Flush(e.t.Context(), e.client)
		} else {
			err = e.roundTrip(e.randomCommands()...)
		}
	}
	if err != nil {
		return err
	}
	e.toSend = 0
	return e.duplex.Flush(e.t.Context(), e.client)
}

func unlimited() int { return math.MaxInt }

// Wherever the stream is split, delayed or cut, every command gets its own reply or an error.
func TestDuplexMatchesRepliesAtEveryByte(t *testing.T) {
	timeout := os.ErrDeadlineExceeded
	for name, c := range map[string]struct {
		faults []error
		breaks bool
	}{
		"split":     {nil, false},
		"delayed":   {[]error{timeout}, false}, // The late read succeeds.
		"timed out": {[]error{timeout, timeout}, true},
		"cut":       {[]error{io.EOF}, true},
	} {
		for seed := range uint64(3) {
			t.Run(fmt.Sprint(name, ", seed ", seed), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					for at := 1; ; at++ {
						sizes := rand.New(rand.NewPCG(seed, uint64(at)))
						server := &echoServer{faultAt: at, faults: c.faults, readSize: func() int { return 1 << sizes.IntN(9) }}
						e := newExchange(t, seed, server)
						err := e.play()
						isClosed := e.duplex.IsClosed()
						e.close()

						if err == nil && (len(e.pipelines) > 0 || e.received == 0) {
							t.Fatalf("at byte %d: the guest has received %d pipelines, and lacks %d", at, e.received, len(e.pipelines))
						}
						if err != nil && server.position < at {
							t.Fatalf("got %v after byte %d, before the fault at byte %d", err, server.position, at)
						}
						if err == nil && server.position <= at { // The stream has ended before the fault.
							return
						}
						if (err != nil) != c.breaks || isClosed != c.breaks {
							t.Fatalf("at byte %d: got %v, and closed is %t", at, err, isClosed)
						}
					}
				})
			})
		}
	}
}

// go-redis sets one write deadline and writes a whole pipeline before it reads, even if the pipeline
// exceeds its buffers. Otherwise requests would not go early, and round trips would be mismeasured.
func TestGoRedisMakesOneRoundTripPerPipeline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newExchange(t, 1, &echoServer{readSize: unlimited})
		defer e.close()
		value := strings.Repeat("line\r\n", 20_000)
		large := func() redis.Cmder { return e.command(fmt.Sprintf("$%d\r\n%s\r\n", len(value), value), value) }

		_ = e.roundTrip(large())
		e.toSend = 1
		err := errors.Join(e.roundTrip(large(), large()), e.client.Process(t.Context(), large()))
		const trips = 4 // including the handshake
		if err != nil || e.begins != trips || e.deadlines != trips || e.received != 1 {
			t.Errorf("got %v, %d round trips, %d deadlines and %d guest pipelines", err, e.begins, e.deadlines, e.received)
		}
	})
}

// A client that uses its connection differently from today's go-redis never gets the guest's replies.
func TestDuplexWithAnUnusualClient(t *testing.T) {
	const first, second = "*1\r\n$8\r\n«+1\r\n»\r\n", "*1\r\n$8\r\n«+2\r\n»\r\n"
	const read = "" // Any other step is a write. None of these clients sets deadlines.
	for name, c := range map[string]struct {
		steps    []string
		faults   []error // after the first reply
		want     string  // "!" stands for an error
		received int
	}{
		"writes before it has read everything": {steps: []string{first + first, read, second, read, read}, want: "+1+1+2", received: 1},
		"reads too much":                       {steps: []string{first, read, read, second, read}, want: "+1!!"},
		"reads in the middle of a command":     {steps: []string{first + second[:6], read, second[6:], read}, want: "+1!"},
		"continues after an error":             {steps: []string{first + first, read, read, second, read}, faults: []error{io.ErrNoProgress}, want: "+1!!"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				server := &echoServer{faultAt: len("+1\r\n"), faults: c.faults, readSize: unlimited}
				e := newExchange(t, 1, server)
				defer e.close()
				e.toSend = 1
				shared := newConn(server, Hooks{Guest: e})
				replies := bufio.NewReader(shared)

				got := ""
				for _, step := range c.steps {
					if step != read {
						_, _ = io.WriteString(shared, step)
						continue
					}
					line, _ := replies.ReadString('\n')
					got += cmp.Or(strings.TrimSpace(line), "!")
				}
				if got != c.want || e.received != c.received || e.duplex.IsClosed() != strings.Contains(got, "!") {
					t.Errorf("the client read %q, the guest received %d pipelines, and closed is %t", got, e.received, e.duplex.IsClosed())
				}
			})
		})
	}
}

// Data that nobody has asked for is not taken for the next reply.
func TestDuplexRejectsAnExtraReply(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newExchange(t, 1, &echoServer{readSize: unlimited})
		defer e.close()
		_ = e.roundTrip(e.command("+first\r\n+OK\r\n", "first"))
		if err := e.roundTrip(e.randomCommands()...); !errors.Is(err, errOutOfStep) {
			t.Errorf("got %v", err)
		}
	})
}

// skipsLastCommand is a hook that makes go-redis encode or decode one command too few.
type skipsLastCommand struct{ helloReplacer }

func (skipsLastCommand) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return func(ctx context.Context, commands []redis.Cmder) error {
		if len(commands) <= 1 {
			return nil
		}
		return next(ctx, commands[:len(commands)-1])
	}
}

// A codec that misses a command costs the connection.
func TestDuplexWithAFaultyCodec(t *testing.T) {
	for _, inEncoder := range []bool{true, false} {
		for seed := range uint64(5) {
			synctest.Test(t, func(t *testing.T) {
				e := newExchange(t, seed, &echoServer{readSize: unlimited})
				defer e.close()
				faulty := e.codec.decoder
				if inEncoder {
					faulty = e.codec.encoder
				}
				faulty.client.AddHook(skipsLastCommand{})
				if err := e.play(); !errors.Is(err, errOutOfStep) || e.received > 0 {
					t.Errorf("got %v after %d guest pipelines", err, e.received)
				}
			})
		}
	}
}
