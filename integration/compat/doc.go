// Package compat tests the library against dependencies that must stay out of its go.mod: SQL
// database drivers and a newer go-redis.
//
// The tests start their own servers, listening on sockets in temporary directories. If a server is
// not installed, its test is skipped, or fails if the CI environment variable is set. SQLite
// requires the libsqlite3 build tag, which makes the driver link against the system library.
package compat
