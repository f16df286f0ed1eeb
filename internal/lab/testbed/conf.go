package testbed

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/quorumlock/quorumlock/docs"
)

// This file configures servers with replicas, using Redis's defaults plus the lines in docs/deploy.md. A
// setting that only the test bed used could hide problems that users would have, so it adds only
// addresses and the settings of a [Variant].

// The first lines of the manual's configuration files.
const (
	groupConf    = "# redis.conf with Sentinel"
	sentinelConf = "# sentinel.conf"
	clusterConf  = "# redis.conf in a cluster"
)

// confFile is the name of a server's configuration file. Sentinels rewrite their own, and make the
// servers rewrite theirs.
const confFile = "redis.conf"

// login is a user that the manual defines on both the servers and the Sentinels. The zero value means no
// authentication.
type login struct{ user, password string }

var (
	adminLogin  = login{"admin", "ADMIN-PASSWORD"}
	clientLogin = login{"locks", "PASSWORD"}
)

// login returns l if this spec's servers have the manual's ACL users, and no credentials otherwise.
func (s Spec) login(l login) login {
	if s.Layout == Independent || s.has(NoLogins) {
		return login{}
	}
	return l
}

var (
	addressLine = regexp.MustCompile(`(?m)^(bind|port) .*\n`)
	loginLine   = regexp.MustCompile(`(?m)^(user|masteruser|masterauth|sentinel (auth|sentinel)-(user|pass)) .*\n`)
)

// conf returns the manual's configuration file that starts with title, without the server's own address.
// It allows clients to lock any key.
func (s Spec) conf(title string) (string, error) {
	_, rest, found := strings.Cut(docs.Deploy, "```conf\n"+title+"\n")
	if !found {
		return "", fmt.Errorf("the embedded manual has no file that begins with %q", title)
	}
	text, _, _ := strings.Cut(rest, "```")

	text = addressLine.ReplaceAllString(text, "")
	text = strings.Replace(text, "~orders/* ~quorumlock:*", "~*", 1)
	if s.has(NoLogins) {
		text = loginLine.ReplaceAllString(text, "")
	}
	if s.has(MinReplicas) && title != sentinelConf {
		text += "min-replicas-to-write 1\n"
	}
	if s.has(Migration) {
		text += "cluster-allow-replica-migration yes\n"
	}
	return text, nil
}
