package node_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/alicebob/miniredis/v2/server"
	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/memory"
	"github.com/quorumlock/quorumlock/internal/testutil"
)

// These tests record why a node has only one batch in flight; see "Overlapping calls" in
// docs/design/protocol.md. They try the alternatives on bare go-redis, without the costs of ordering and
// confirmation. If one fails after an upgrade of go-redis, the decision deserves another look.

const (
	overlapTrip = 40 * time.Millisecond
	// goodEnough is the median time of a lock, in round trips, that would justify more mechanism.
	goodEnough = 1.1
)

func TestSecondConnectionIsNotEnough(t *testing.T) {
	for _, connections := range []int{1, 2, 4, 8} {
		synctest.Test(t, func(t *testing.T) {
			client, _ := distantClient(t)
			queue := make(chan queuedCommand, 1000)
			defer close(queue)
			for range connections {
				go sendBatches(client, queue)
			}
			p50, p99 := overlappingLocks(t, func(cmd redis.Cmder) {
				done := make(chan struct{})
				queue <- queuedCommand{cmd, done}
				<-done
			})
			t.Logf("batches in flight: %d; p50 %.2f, p99 %.2f round trips", connections, p50, p99)
			if connections <= 2 && p50 <= goodEnough {
				t.Errorf("%d connections are enough", connections)
			}
		})
	}
}

// WAIT covers only the writes on its own connection (R12).
func TestFullDuplexSeparatesWaitFromItsWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, n := distantClient(t)
		var last sync.Map // the connection that last sent each command
		n.Server().SetPreHook(func(c *server.Peer, cmd string, args ...string) bool {
			last.Store(cmd, c)
			return n.Answer(c, cmd, args...)
		})
		duplex, err := client.AutoPipelineWithOptions(&redis.AutoPipelineOptions{FullDuplex: true})
		testutil.Must(t, err)
		defer duplex.Close()
		p50, p99 := overlappingLocks(t, func(cmd redis.Cmder) { _ = duplex.Process(t.Context(), cmd) })
		t.Logf("FullDuplex: p50 %.2f, p99 %.2f round trips", p50, p99)
		_ = duplex.Do(t.Context(), "wait", 0, 1).Err()
		writer, _ := last.Load("SET")
		if waiter, _ := last.Load("WAIT"); waiter == nil || waiter == writer {
			t.Errorf("got SET on the connection %p and WAIT on %p, want two different ones", writer, waiter)
		}
	})
}

func distantClient(t *testing.T) (*redis.Client, *memory.Node) {
	n, network := testutil.Server(t, "node:6379"), &memory.Network{}
	network.SetRTT(overlapTrip)
	t.Cleanup(func() { time.Sleep(time.Second) }) // for the packets in transit
	return testutil.Client(t, testutil.Options(n.Name, network.Dialer(func() *memory.Node { return n }))), n
}

type queuedCommand struct {
	redis.Cmder
	done chan struct{}
}

// sendBatches sends everything that is queued in one pipeline, and repeats that until queue is closed.
func sendBatches(client *redis.Client, queue <-chan queuedCommand) {
	for first := range queue {
		batch := []queuedCommand{first}
		for more := true; more; {
			select {
			case next := <-queue:
				batch = append(batch, next)
			default:
				more = false
			}
		}
		pipe := client.Pipeline()
		for _, c := range batch {
			_ = pipe.Process(context.Background(), c.Cmder)
		}
		_, _ = pipe.Exec(context.Background()) // Each command keeps its own error.
		for _, c := range batch {
			close(c.done)
		}
	}
}

// overlappingLocks locks and unlocks 200 keys a second, at random times. It returns how many round trips
// locking took once the connections were open.
func overlappingLocks(t *testing.T, send func(redis.Cmder)) (p50, p99 float64) {
	const warmUp = 200
	random, trips := rand.New(rand.NewPCG(1, 2)), make([]float64, warmUp+1000)
	var calls sync.WaitGroup
	for i := range trips {
		time.Sleep(time.Duration(random.ExpFloat64() * float64(time.Second) / 200))
		calls.Go(func() {
			key, began := fmt.Sprint(i), time.Now()
			lock := redis.NewStatusCmd(t.Context(), "set", key, "owner", "nx")
			if send(lock); lock.Err() != nil {
				t.Error(lock.Err())
			}
			trips[i] = float64(time.Since(began)) / float64(overlapTrip)
			send(redis.NewIntCmd(t.Context(), "del", key))
		})
	}
	calls.Wait()
	trips = trips[warmUp:]
	slices.Sort(trips)
	return trips[len(trips)/2], trips[len(trips)*99/100]
}
