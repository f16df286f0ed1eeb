package access

import "testing"

func TestLooksLikeOneURL(t *testing.T) {
	for list, want := range map[string]bool{
		"redis://a,b,c/2":                   true,
		"redis://a:1,b:2/2":                 true,
		"redis://a/2,b,c":                   true,
		"a,b,c?db=2":                        true,
		"rediss://a,b,c":                    true,
		"redis://u:p@a,b,c":                 true,
		"redis://a,b?master_name=main":      true,
		"a,b,c":                             false,
		"redis://a,b,c/0":                   false,
		"a/1,b/2,c/2":                       false,
		"u:p@a,u:q@b":                       false,
		"redis://a,redis://b,redis://c/2":   false,
		"/run/1,redis://b/2":                false,
		"redis://a?master_name=main&addr=b": false,
		"":                                  false,
	} {
		t.Setenv("REDLOCK_ADDRS", list)
		if got := (Settings{}).LooksLikeOneURL(); got != want {
			t.Errorf("%s: got %t, want %t", list, got, want)
		}
	}
}
