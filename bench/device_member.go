package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

const (
	// The member's standard output and error, in the root of its device.
	deviceLog = "server.log"
	// The harness's name for the data directory.
	deviceData   = "node"
	logTailBytes = 4 << 10
)

// moveOntoDevice mounts the device above the data directory, in a private mount namespace of this thread, and sends the
// output there. The harness keeps netsy's file store elsewhere.
func moveOntoDevice(mount int, dataDir string) error {
	root := filepath.Dir(dataDir)
	if err := os.MkdirAll(root, 0o700); err != nil {
		return err
	}
	if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
		return fmt.Errorf("create a mount namespace: %w", err)
	}
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return fmt.Errorf("make the mounts private: %w", err)
	}
	if err := unix.MoveMount(mount, "", unix.AT_FDCWD, root, unix.MOVE_MOUNT_F_EMPTY_PATH); err != nil {
		return fmt.Errorf("mount the device at %s: %w", root, err)
	}
	output, err := os.OpenFile(filepath.Join(root, deviceLog), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer output.Close()
	return errors.Join(unix.Dup3(int(output.Fd()), unix.Stdout, 0), unix.Dup3(int(output.Fd()), unix.Stderr, 0))
}

// useSmallCache gives netsy a cluster file with a value cache of 1 MiB. etcd has no such cache.
func useSmallCache() error {
	path, err := filepath.Abs("small-cache.json")
	if err != nil {
		return err
	}
	const settings = `{"limits": {"cache_bytes_max": "1 MiB"}}`
	return errors.Join(os.WriteFile(path, []byte(settings), 0o600), os.Setenv("NETSY_CONFIG", path))
}

// readLog returns what the member has logged, or nothing if that is unreadable.
func (d *device) readLog() string {
	text, _ := os.ReadFile(d.path(deviceLog))
	return string(text)
}

// withLogs adds the end of each log that is on a device, because the harness cannot read those.
func (c *slowCluster) withLogs(err error) error {
	if err == nil {
		return nil
	}
	for _, m := range c.registered {
		if m.device != nil {
			text := m.device.readLog()
			err = fmt.Errorf("%w\nthe log of pid %d ends with:\n%s", err, m.pid, text[max(0, len(text)-logTailBytes):])
		}
	}
	return err
}
