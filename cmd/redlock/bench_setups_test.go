package main

import (
	"errors"
	"slices"
	"testing"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// As in chaos and demo, a later --nodes KIND changes only the kind.
func TestBenchNodesRepeated(t *testing.T) {
	var f benchNodesFlag
	if err := errors.Join(f.Set("docker:3"), f.Set("process")); err != nil || f.kind != testbed.Process || !slices.Equal(f.sizes, []int{3}) {
		t.Errorf("got %+v, %v", f, err)
	}
	if err := f.Set("3,1"); err != nil || !slices.Equal(f.sizes, []int{1, 3}) {
		t.Errorf("got %+v, %v", f, err)
	}
}
