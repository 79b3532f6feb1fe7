package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// FIFREEZE and FITHAW of linux/fs.h.
const ioctlFreeze, ioctlThaw = 0xc0045877, 0xc0045878

// freeze freezes the file system until length has passed or thaw is called. A freeze outlasts its process and even an
// unmount, so a helper holds it.
func (d *device) freeze(length time.Duration) (thaw func() error, err error) {
	root, err := os.Open(d.path("."))
	if err != nil {
		return nil, err
	}
	freezer, err := startHelper("freeze", root)
	if err != nil {
		return nil, errors.Join(err, root.Close())
	}
	thaw = sync.OnceValue(func() error {
		defer root.Close()
		err := freezer.finish()
		if err != nil {
			// The helper may have been killed. This fails if it has thawed the file system.
			unix.IoctlSetInt(int(root.Fd()), ioctlThaw, 0)
		}
		return err
	})
	if err := freezer.call([]any{int64(length)}); err != nil {
		return nil, errors.Join(err, thaw())
	}
	// This keeps the deadline even without the helper.
	time.AfterFunc(length, func() { thaw() })
	return thaw, nil
}

// holdFrozen is the freeze helper. It inherits the root directory, reads the length, and responds once the freeze is complete.
func holdFrozen() error {
	var length time.Duration
	if _, err := fmt.Scanln(&length); err != nil {
		return err
	}
	if err := unix.IoctlSetInt(helperFirstFile, ioctlFreeze, 0); err != nil {
		return fmt.Errorf("FIFREEZE: %w", err)
	}
	fmt.Println()
	inputEnded := make(chan struct{})
	go func() {
		io.Copy(io.Discard, os.Stdin)
		close(inputEnded)
	}()
	select {
	case <-inputEnded:
	case <-time.After(length):
	}
	return os.NewSyscallError("FITHAW", unix.IoctlSetInt(helperFirstFile, ioctlThaw, 0))
}
