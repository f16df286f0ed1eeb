package main

import (
	"math/rand/v2"
	"regexp"
	"strings"
	"testing"
)

// In these commands, | separates the arguments, and « and » enclose what must be hidden.
func TestHideInCommand(t *testing.T) {
	secret := regexp.MustCompile(`«.*?»`)
	for _, command := range []string{
		"curl|http://a/b?to=me@x|http://a:8080/b?to=me@x|http://[::1]:80/@me|me@x|git@host:repo",
		"go|run|example.com/tool@v1.2.3|-bypass=1|--password-file=/etc/p|PGPASSFILE=/p|--author|me",
		"docker|run|-p8080:80|-a|stdout|-e|PGPASSWORD|redis:7@sha256:abc",
		"psql|--password|--host|db|--no-password|next",
		"sh|-c|sleep 1; curl http://localhost:$PORT/u?to=me@x",
		`sh|-c|PGPASSWORD=$PW psql && app redis://:${PW}@a --token "$TOKEN" --pw=$(cat file)`,

		"app|postgres://u:«p»@db/x?to=me@x|redis://:«p@q»@a:1|redis://«p»@a|amqp://u:«p/q»@a",
		"app|postgres://app@server:«p»@db:5432/x|app@server:«p»@tcp(db)/x|amqp://u:«/p»@a|redis://:«12/p»@a|redis://:«12#p»@a",
		"env|PGPASS=«x»|SECRET_KEY_BASE=«x»|sshpass|-p|«x»|curl|-su|«u:x»",
		"app|REDLOCK_ADDRS=redis://u:«p»@a:1,redis://u:«q»@b:2",
		"app|root:«p,w»@tcp(db:3306)/x|-dsn=root:«p@w»@unix(/s)/x|DSN=root:«pw»@/x|u:«p»@db:5432",
		"env|PGPASSWORD=«a b&c»|MYSQL_PWD=«$x»|REDISCLI_AUTH=«x»|DB_PASS=«x»|AWS_SECRET_ACCESS_KEY=«x»|app",
		"docker|run|--env=DB_PASSWORD=«a b»|-e|GITHUB_TOKEN=«x»|app",
		"app|--password=«x»|-db.password|«a b»|--requirepass|«x»|-Dspring.password=«x»|--verbose",
		"app|host=db password=«'a b'» user=u|Server=db;Pwd=«x»;Port=1|redis://a?sentinel_password=«x»&db=1",
		`app|{"user": "u", "password": "«a b»"}`,
		"redis-cli|-p|6379|-a|«x»|ping",
		"mysql|-uroot|-p«x»|db",
		"curl|-u|«u:x»|-H|Authorization: Bearer «x»|http://a",
		`sh|-ec|PGPASSWORD=«'a b'» psql -h db; mysql -p«x» db; redis-cli -a «x» ping; TOKEN=«$(echo x)» app --password «"a b"» -v`,
	} {
		args := strings.Split(strings.NewReplacer("«", "", "»", "").Replace(command), "|")
		want := secret.ReplaceAllString(command, hiddenMark)
		if got := strings.Join(hideInCommand(args), "|"); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	}
}

func TestHideInAddress(t *testing.T) {
	for addr, want := range map[string]string{
		"a:1":                    "a:1",
		"secret@a:1":             "***@a:1",
		"redis://secret@a:1/2":   "redis://***@a:1/2",
		"rediss://u:secret@a:1":  "rediss://u:***@a:1",
		"unix://:secret@/socket": "unix://:***@/socket",
		"redis://a?sentinel_password=secret&master_name=main": "redis://a?sentinel_password=***&master_name=main",
	} {
		if got := hideInAddress(addr); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

// Whatever an argument is, the result differs from it only where it has a mark.
func TestHidingIsAlwaysMarked(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	parts := []string{"a", "1", "://", ":", "@", "/", "=", " ", "'", `"`, ",", "-c", "-p", "--", "password", "mysql", "tcp(", "$", "\n"}
	for range 1000 {
		args := make([]string, 1+random.IntN(3))
		for i := range args {
			for range random.IntN(8) {
				args[i] += parts[random.IntN(len(parts))]
			}
		}

		for i, shown := range hideInCommand(args) {
			pattern := strings.ReplaceAll(regexp.QuoteMeta(shown), regexp.QuoteMeta(hiddenMark), ".*")
			if !regexp.MustCompile("(?s)^" + pattern + "$").MatchString(args[i]) {
				t.Fatalf("%q: argument %d became %q", args, i, shown)
			}
		}
	}
}
