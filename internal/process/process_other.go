//go:build !linux

package process

import "golang.org/x/sys/unix"

// AdoptOrphans does nothing here, so an orphan can be found only through its process group.
func AdoptOrphans() {}

// Tied returns attr. Only Linux can make a child die with this process.
func Tied(attr unix.SysProcAttr) *unix.SysProcAttr { return &attr }
