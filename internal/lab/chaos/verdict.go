package chaos

import (
	"fmt"
	"time"
)

// Summary states the verdict, what the nodes were, and the longest outage.
func (r *Report) Summary() string {
	text := r.Conclusion
	if r.Nodes != "" {
		text += " The run used " + r.Nodes + "."
	}
	switch outage, single := r.LongestOutage.Round(100*time.Millisecond), len(r.addrs) == 1; {
	case single && r.LongestOutage > 0:
		return text + fmt.Sprintf(" The longest outage (time in which Redis granted no locks) was %v.", outage)
	case single:
		return text + " Redis was available throughout."
	case r.LongestOutage > 0:
		return text + fmt.Sprintf(" The longest outage (time without a majority) was %v.", outage)
	}
	return text + " A majority of the nodes was available throughout."
}
