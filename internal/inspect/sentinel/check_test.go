package sentinel

import (
	"testing"

	"github.com/quorumlock/quorumlock/internal/access"
)

// Sentinels that are gone still count towards the majority that an election needs.
func TestCheckElection(t *testing.T) {
	for _, c := range []struct {
		up, down, spare int
		want            bool
	}{{1, 0, 1, true}, {3, 0, 1, true}, {2, 1, 0, true}, {2, 1, 1, false}, {3, 1, 1, false}, {4, 1, 1, true}, {3, 3, 0, false}} {
		v := View{Sentinel: &Sentinel{}, View: access.View{Replicas: []access.Instance{{"runid": "b"}}}}
		for range c.up - 1 {
			v.Peers = append(v.Peers, access.Instance{})
		}
		for range c.down {
			v.Peers = append(v.Peers, access.Instance{"flags": "s_down"})
		}
		if err := (Survey{Views: []View{v}}).CheckElection(c.spare); (err == nil) != c.want {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

// A leader that is still reconfiguring replicas reports the old master, but does not dispute the new one.
func TestDisputes(t *testing.T) {
	for _, c := range []struct {
		port, flags string
		want        bool
	}{{"2", "master", false}, {"1", "master,failover_in_progress", false}, {"1", "master", true}} {
		v := View{View: access.View{Master: access.Instance{"ip": "a", "port": c.port, "flags": c.flags}}}
		if got := (Survey{Views: []View{v}}).Disputes("a:2"); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
