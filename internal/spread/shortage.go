package spread

import "time"

// shortage logs a warning when keys remain unowned while this process is at its limit. For a program
// without metrics, this is the only sign that the processes' combined limits are too low.
type shortage struct {
	since    time.Time // when the shortage began; zero if there is none
	logged   int       // number of keys in the last warning; reset once every key has an owner
	loggedAt time.Time
}

// log warns when a shortage has lasted for a TTL, which is longer than keys need to move. It warns
// again when the number of keys has grown, but at most once per remindInterval.
func (s *shortage) log(cfg *Config, share Share, now time.Time) {
	if share.Unowned == 0 && s.logged > 0 {
		s.logged = 0
		cfg.Logger.Info("redlock: spread: all keys have an owner again", "prefix", cfg.Prefix)
	}
	if isFull := cfg.MaxKeys > 0 && share.Owned >= cfg.MaxKeys; !isFull || share.Unowned == 0 {
		s.since = time.Time{}
		return
	}
	if s.since.IsZero() {
		s.since = now
	}
	isDue := now.Sub(s.since) >= cfg.Locks.TTL() && now.Sub(s.loggedAt) >= remindInterval
	if isDue && share.Unowned > s.logged {
		s.logged, s.loggedAt = share.Unowned, now
		cfg.Logger.Warn("redlock: spread: some keys have no owner and this process is at its limit; add a process or raise the limit",
			"prefix", cfg.Prefix, "keys", share.Unowned, "limit", cfg.MaxKeys)
	}
}
