//go:build !linux

package process

// AdoptOrphans does nothing here, so an orphan can be found only through its process group.
func AdoptOrphans() {}
