package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/quorumlock/quorumlock/internal/inspect"
	"github.com/quorumlock/quorumlock/internal/lab/bench"
	"github.com/quorumlock/quorumlock/internal/lab/chaos"
	"github.com/quorumlock/quorumlock/internal/lab/chaos/command"
)

// releasedFile lists the subcommands, flags and JSON fields that scripts rely on.
// testdata/released.txtar covers exit codes and environment variables.
const releasedFile = "testdata/released.list"

var updateReleased = flag.Bool("released", false, "write "+releasedFile+", for a release")

// Every subcommand, flag and JSON field of the released command still exists.
func TestReleasedCommand(t *testing.T) {
	have := map[string]bool{}
	listVerb(newRoot(), have)
	fields := func(verb string, value any) {
		filled := reflect.New(reflect.TypeOf(value)).Elem()
		fill(filled, nil)
		var text bytes.Buffer
		if r, ok := filled.Interface().(command.Report); ok {
			printVerdict(&text, &r.Report, r.Tested)
		} else if err := json.NewEncoder(&text).Encode(filled.Interface()); err != nil {
			t.Fatal(err)
		}
		var decoded any
		if err := json.Unmarshal(text.Bytes(), &decoded); err != nil {
			t.Fatal(err)
		}
		listFields(verb+" --json prints ", decoded, have)
	}
	fields("redlock status", inspect.Status{})
	fields("redlock init", inspect.Status{})
	fields("redlock doctor", inspect.Diagnosis{})
	fields("redlock nodes", inspect.Listed{})
	fields("redlock lock", ticket{}) // extend and unlock print it, too
	fields("redlock list", inspect.Status{})
	fields("redlock unlock --force", several{})
	fields("redlock failover", failedOver{})
	fields("redlock bench", bench.Result{})
	fields("redlock demo", chaos.Event{}) // chaos prints the same, without attempts
	fields("redlock demo", command.Report{})
	if *updateReleased {
		text := strings.Join(slices.Sorted(maps.Keys(have)), "\n") + "\n"
		if err := os.WriteFile(releasedFile, []byte(text), 0o666); err != nil {
			t.Fatal(err)
		}
	}
	released, err := os.ReadFile(releasedFile)
	if err != nil {
		t.Fatal(err)
	}
	for promise := range strings.Lines(string(released)) {
		if promise = strings.TrimSpace(promise); !have[promise] {
			t.Errorf("scripts rely on this, and it is gone: %s", promise)
		}
	}
}

// listVerb adds a subcommand, its flags and their defaults, and its own subcommands to have.
func listVerb(verb *cobra.Command, have map[string]bool) {
	if verb.Hidden && *updateReleased { // hidden subcommands are not part of the public interface
		return
	}
	have[verb.CommandPath()] = true
	verb.Flags().VisitAll(func(f *pflag.Flag) {
		for _, name := range []string{"--" + f.Name, "-" + f.Shorthand} {
			switch {
			case name == "-":
			case f.NoOptDefVal != "": // the flag takes no value
				have[verb.CommandPath()+" "+name] = true
			default:
				have[fmt.Sprintf("%s %s VALUE, by default %q", verb.CommandPath(), name, f.DefValue)] = true
			}
		}
	})
	for _, below := range verb.Commands() {
		listVerb(below, have)
	}
}

// fill sets every field that can appear in JSON, so that none is omitted for being empty.
func fill(v reflect.Value, within []reflect.Type) {
	if !v.CanSet() || slices.Contains(within, v.Type()) {
		return
	}
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			fill(v.Field(i), append(within, v.Type()))
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem(), within)
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0), within)
	case reflect.Map:
		if v.Type().Key().Kind() != reflect.String { // such maps are encoded differently
			return
		}
		value := reflect.New(v.Type().Elem()).Elem()
		fill(value, within)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.ValueOf("*").Convert(v.Type().Key()), value)
	case reflect.String:
		v.SetString("text")
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Float64:
		v.SetFloat(1)
	default:
		if v.CanInt() {
			v.SetInt(1)
		} else if v.CanUint() {
			v.SetUint(1)
		}
	}
}

// listFields adds the path and type of every value to have.
func listFields(path string, value any, have map[string]bool) {
	switch value := value.(type) {
	case map[string]any:
		for name, field := range value {
			listFields(path+"."+name, field, have)
		}
	case []any:
		listFields(path+"[]", value[0], have)
	case nil: // a recursive field, such as the slots of a slot
	default:
		have[fmt.Sprintf("%s %T", path, value)] = true
	}
}
