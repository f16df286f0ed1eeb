package failover

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/docs"
	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// With the backlog that the manual recommends for 4 MB/s, a replica that has missed ten seconds of
// writes resumes replication. With Redis's default, it needs a full sync.
func TestBacklogOfTheManual(t *testing.T) {
	advice := regexp.MustCompile("`repl-backlog-size (\\w+)`").FindStringSubmatch(docs.Deploy)
	if advice == nil {
		t.Fatal("the manual recommends no repl-backlog-size")
	}
	for size, wantFullSyncs := range map[string]int64{advice[1]: 0, "1mb": 1} {
		t.Run(size, func(t *testing.T) {
			t.Parallel()
			args := []string{"--appendonly", "no", "--repl-diskless-sync-delay", "0", "--repl-backlog-size", size}
			addrs := startBed(t, testbed.Spec{Kind: testbed.Process, Nodes: 2, Args: args}).Addrs()
			master, replica := connect(&redis.Options{Addr: addrs[0]}, time.Minute), connect(&redis.Options{Addr: addrs[1]}, time.Minute)
			defer master.close()
			defer replica.close()
			must := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			follow := func() (fullSyncs int64) {
				must(replica.client.Do(t.Context(), replicaOf(master.addr)...).Err())
				must(poll(t.Context(), time.Now().Add(time.Minute), slowly, func() error {
					r, replicaErr := replica.read(t.Context())
					m, masterErr := master.read(t.Context())
					fullSyncs = m.fullSyncs
					return cmp.Or(replicaErr, masterErr, checkReplica(r, m))
				}))
				return fullSyncs
			}
			before := follow()
			must(replica.client.Do(t.Context(), replicaOf(nowhere)...).Err())
			megabyte := strings.Repeat("x", 1_000_000)
			for i := range 4 * 10 {
				must(master.client.Set(t.Context(), fmt.Sprint("cache/", i%2), megabyte, 0).Err())
			}
			if got := follow() - before; got != wantFullSyncs {
				t.Errorf("got %d full syncs, want %d", got, wantFullSyncs)
			}
		})
	}
}
