package redlock_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math"
	"testing"

	"github.com/quorumlock/quorumlock/redlock"
)

// Software that runs on other people's servers can let its operators choose the mode.
func ExampleMode() {
	var cfg redlock.Config
	flags := flag.NewFlagSet("service", flag.ContinueOnError)
	flags.TextVar(&cfg.Mode, "lock-mode", redlock.Fenced, "fenced or plain")
	if err := flags.Parse([]string{"-lock-mode", "plain"}); err != nil {
		log.Fatal(err)
	}
	fmt.Println(cfg.Mode)
	// Output: plain
}

func TestModeFromJSON(t *testing.T) {
	const unchanged = redlock.Mode(7)
	for _, c := range []struct {
		json  string
		want  redlock.Mode
		fails bool
	}{
		{`"fenced"`, redlock.Fenced, false},
		{`"plain"`, redlock.Plain, false},
		{`" Plain\r\n"`, redlock.Plain, false},
		{`""`, redlock.Fenced, false},
		{`0`, redlock.Fenced, false},
		{`1`, redlock.Plain, false},
		{`null`, unchanged, false},
		{`2`, unchanged, true},
		{`"plane"`, unchanged, true},
		{`true`, unchanged, true},
		{`["plain"]`, unchanged, true},
	} {
		got := unchanged
		if err := json.Unmarshal([]byte(c.json), &got); got != c.want || (err != nil) != c.fails {
			t.Errorf("%s: got %v and %v, want %v (an error: %v)", c.json, got, err, c.want, c.fails)
		}
	}
}

// Both modes survive a round trip through text, and no other value has a text that can be read back.
func TestModeRoundTrip(t *testing.T) {
	for i := range math.MaxUint8 + 1 {
		mode := redlock.Mode(i)
		valid := mode == redlock.Fenced || mode == redlock.Plain
		text, err := mode.MarshalText()
		if (err == nil) != valid || valid && string(text) != mode.String() {
			t.Errorf("marshal %v: got %q and %v", mode, text, err)
		}
		var got redlock.Mode
		if err := got.UnmarshalText([]byte(mode.String())); (err == nil) != valid || valid && got != mode {
			t.Errorf("unmarshal %v: got %v and %v", mode, got, err)
		}
	}
}
