package inspect

import (
	"io"
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/quorumlock/quorumlock/internal/node/nodeerr"
)

func TestProbesDiffer(t *testing.T) {
	loading := nodeerr.ServerError("LOADING Redis is loading the dataset in memory")
	for name, c := range map[string]struct {
		results []error
		want    bool
	}{
		"one server":              {[]error{nil, nil, nil}, false},
		"another shard":           {[]error{nil, redis.Nil, nil}, true},
		"keys must share a slot":  {[]error{nil, nodeerr.ServerError("CROSSSLOT"), nil}, true},
		"the marker's shard down": {[]error{loading, redis.Nil, loading}, true},
		"one server loads":        {[]error{loading, loading, loading}, false},
		"marker refused":          {[]error{redis.Nil, redis.Nil, redis.Nil}, false},
		"marker evicted":          {[]error{nil, redis.Nil, redis.Nil}, false},
		"forbidden key":           {[]error{nil, nodeerr.ServerError("NOPERM"), nil}, false},
		"connection lost":         {[]error{nil, io.EOF, io.EOF}, false},
	} {
		var probes []redis.Cmder
		for _, err := range c.results {
			probes = append(probes, redis.NewCmdResult(nil, err))
		}
		if got := probesDiffer(probes); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
