package runner

import (
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// The user's own --stop or --on-lost leaves the command as it is.
func TestContainerIsLeftToTheUser(t *testing.T) {
	for name, spec := range map[string]Spec{
		"stop":   {Signal: unix.SIGTERM, Stop: "docker stop report"},
		"signal": {Signal: unix.SIGTERM, KillAfter: -1},
		"warn":   {},
	} {
		spec.Argv = []string{"docker", "run", "image"}
		r := &run{Spec: spec}
		r.superviseContainer()
		if r.Stop != spec.Stop || !slices.Equal(r.Argv, spec.Argv) {
			t.Errorf("%s: got the command %q and the --stop command %q", name, r.Argv, r.Stop)
		}
	}
}

func TestContainerGrace(t *testing.T) {
	for left, want := range map[time.Duration]time.Duration{6 * time.Second: 3 * time.Second, 1500 * time.Millisecond: 500 * time.Millisecond, time.Second: 0} {
		if got := containerGrace(left); got != want {
			t.Errorf("containerGrace(%v) = %v, want %v", left, got, want)
		}
	}
}
