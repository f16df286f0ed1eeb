package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/quorumlock/quorumlock/internal/lab/testbed"
)

// This file defines the types of redlock chaos's flags.

const chaosNodesUsage = "start N nodes (1 to 15) " + kindsUsage +
	". N can also be sentinel (a master, 2 replicas and 3 Sentinels) or cluster (3 shards with one replica each)"

// chaosNodesFlag is like [nodesFlag], but also accepts one or two nodes, which have no minority to lose.
type chaosNodesFlag struct{ *nodesFlag }

func (f chaosNodesFlag) Set(s string) error {
	kind, count, hasKind := strings.Cut(s, ":")
	if !hasKind {
		count = s
	}
	n, err := strconv.Atoi(count)
	switch {
	case err != nil, n >= 3 && n <= 15:
		return f.nodesFlag.Set(s)
	case n < 1 || n > 15:
		return fmt.Errorf("the number of nodes must be from 1 to 15, not %d", n)
	}

	f.Kind = ""
	f.Layout = testbed.Independent
	f.Nodes = n
	if hasKind {
		return f.nodesFlag.Set(kind)
	}
	return nil
}

// variantsFlag collects the comma-separated variants of all --variant flags.
type variantsFlag []testbed.Variant

func (v *variantsFlag) String() string {
	var names []string
	for _, variant := range *v {
		names = append(names, string(variant))
	}
	return strings.Join(names, ",")
}

func (v *variantsFlag) Type() string { return "string" }

func (v *variantsFlag) Set(list string) error {
	for name := range strings.SplitSeq(list, ",") {
		variant, err := testbed.ParseVariant(name)
		if err != nil {
			return err
		}
		if !slices.Contains(*v, variant) {
			*v = append(*v, variant)
		}
	}
	return nil
}
