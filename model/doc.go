// Package model contains Promela models of the protocol's rules. `make model` runs Spin to explore
// every ordering of events within the models' bounds.
package model
