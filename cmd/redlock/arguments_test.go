package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/quorumlock/quorumlock/internal/testutil"
)

// Exactly the text in angle brackets is hidden.
func TestMaskArguments(t *testing.T) {
	for _, line := range []string{
		"redlock run -a redis://app:<secret>@host:6379/2 k -- job",
		"redlock run --addr=app:<secret>@host mail/ada@example.com -- mail -a ada:1@example.com",
		"redlock run -qa <secret>@host --also user:42@example.com --also=a:b@c imap://ada@example.com",
		"redlock lock -aredis://host?master_name=m&sentinel_password=<secret>&addr=other k",
		"redlock status --ready :<secret>@host --can-stop=:<secret>@host https://example.com:8080/@ada",
		"redlock failover app:<secret>@host",
		"redlock run postgres://app:<secret>@db/orders -- psql postgres://app:<secret>@db/orders",
		"redlock run a -- /usr/bin/redlock run -a :<secret>@host b -- rsync -a ada@host:",
		"watchdog run-watchdog 3 4 15 run /bin/redlock redlock run -a :<secret>@host b",
		"watchdog run-watchdog 3 4 15 run /bin/rsync rsync -a ada@host:",
		"redlock unlock <eyJrIjpbIm-_9>",
		"redlock extend <\ufeff'eyJr\nIjpbIm\r\n'>",
		"redlock run --resume <eyJrIjpbIm> -- job",
		"redlock run --resume=<eyJrIjpbIm\n9> -c redlock\tunlock\t<eyJrIjpbIm>;job",
	} {
		parts := strings.FieldsFunc(line, func(r rune) bool { return r == '<' || r == '>' })
		args := strings.Split(strings.Join(parts, ""), " ")
		for i := 1; i < len(parts); i += 2 {
			parts[i] = asterisks(parts[i])
		}
		if got, want := strings.Join(maskArguments(args), " "), strings.Join(parts, ""); got != want {
			t.Errorf("maskArguments(%q) = %q, want %q", args, got, want)
		}
	}
}

// No password survives in any form of address or spelling of the flag, and every argument keeps its length.
func TestMaskArgumentsHidesEveryPassword(t *testing.T) {
	forms := []string{
		"redis://app:PW@host", "REDISS://:PW@host:1/2", "redis://PW@host", "unix://app:PW@/socket", "app:PW@host", "PW@[::1]:1",
		"host:1", "redis://host?master_name=m&sentinel_password=PW", "redis://:PW@host?sentinel_password=PW&master_name=m",
	}
	spellings := []string{"-a ", "-a", "-a=", "-qna ", "-qa", "--addr ", "--addr="}

	random := testutil.Random(t)
	pick := func(from ...string) string { return from[random.IntN(len(from))] }
	for range 2000 {
		password := "Z" + pick("", "%40", "a", "-", "!", "'", `"`, "=", ";", "*", "é") + "Z"
		var addrs []string
		for range 1 + random.IntN(3) {
			addrs = append(addrs, strings.ReplaceAll(pick(forms...), "PW", password))
		}
		flag := strings.Split(pick(spellings...)+strings.Join(addrs, pick(",", "\n")), " ")
		args := slices.Concat([]string{"redlock", "run"}, flag, []string{"ada@example.com", "--", "job"})

		shown := maskArguments(args)
		text := strings.Join(shown, " ")
		sameLengths := slices.EqualFunc(args, shown, func(a, b string) bool { return len(a) == len(b) })
		if strings.Contains(text, "Z") || !strings.HasSuffix(text, " ada@example.com -- job") || !sameLengths {
			t.Fatalf("maskArguments(%q) = %q", args, shown)
		}
	}
}
