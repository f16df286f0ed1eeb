package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
)

// add stores a result, replacing any earlier result of the same workload.
func (r *runner) add(found result) {
	r.results = slices.DeleteFunc(r.results, func(one result) bool { return one.Name == found.Name })
	r.results = append(r.results, found)
	position := func(one result) int {
		return slices.IndexFunc(workloads, func(w workload) bool { return w.Name == one.Name })
	}
	slices.SortStableFunc(r.results, func(a, b result) int { return position(a) - position(b) })
}

// save writes all results to a file, keyed by workload name. It replaces the file atomically.
func (r *runner) save(path string) error {
	all := map[string]measured{}
	for _, one := range r.results {
		all[one.Name] = one.measured
	}
	data, err := json.MarshalIndent(all, "", "\t")
	if err != nil {
		return err
	}
	if err := os.WriteFile(path+".new", data, 0o666); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// restore loads the results written by save, if the file exists.
func (r *runner) restore(path string) error {
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	var all map[string]measured
	if err := json.Unmarshal(data, &all); err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	for _, w := range workloads {
		if saved, ok := all[w.Name]; ok {
			r.add(result{workload: w, measured: saved})
		}
	}
	return nil
}
