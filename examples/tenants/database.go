package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
)

// database is a stand-in for storage shared by all instances.
type database struct {
	list string // file containing the tenant names
	dir  string // directory containing one journal per tenant
}

// tenants returns the tenant names. It is the spreader's List function.
func (db database) tenants(context.Context) ([]string, error) {
	text, err := os.ReadFile(db.list)
	return strings.Fields(string(text)), err
}

// journal records a tenant's orders, one per line. It keeps the order count in memory, which is
// correct only if no other process writes to the file. It is safe for concurrent use.
type journal struct {
	mu     sync.Mutex
	file   *os.File // guarded by mu
	orders int      // guarded by mu
}

func (db database) open(tenant string) (*journal, error) {
	name := filepath.Join(db.dir, url.PathEscape(tenant)+".log")
	file, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return nil, err
	}

	text, err := io.ReadAll(file)
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &journal{file: file, orders: bytes.Count(text, []byte("\n"))}, nil
}

// add records an order and returns its number. This example only logs the fencing token. A real
// database must reject any token lower than the highest it has seen, to stop a paused former owner.
func (j *journal) add(fence uint64) (number int, _ error) {
	j.mu.Lock()
	defer j.mu.Unlock()

	if _, err := fmt.Fprintln(j.file, j.orders+1, fence); err != nil {
		return 0, err
	}
	j.orders++
	return j.orders, nil
}

func (j *journal) close() error {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.file.Close()
}
