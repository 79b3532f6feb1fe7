package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// The image is in memory, and sparse.
	deviceBytes = 1 << 30
	// Another process can take a free loop device first.
	loopAttemptsMax = 10
)

// A device is ext4 on a loop device, whose blocks a helper serves through FUSE.
//
// Only descriptors and the member's private mount namespace refer to it. So when the benchmark and the member have exited,
// in whatever way, the kernel unmounts ext4, detaches the loop device and unmounts FUSE, and the helper exits.
type device struct {
	blocks *helper
	// The root of ext4, as fsmount(2) returns it.
	mount *os.File
}

// delayedIO counts the requests that a device's faults have delayed. Flushes count as writes.
type delayedIO struct{ reads, writes int64 }

// checkDeviceSupport fails unless this process can create devices.
func checkDeviceSupport() error {
	if os.Geteuid() != 0 {
		return errors.New("the rows with a faulty device need root: run them as root, or choose -slow all")
	}
	for _, path := range []string{"/dev/fuse", "/dev/loop-control"} {
		if err := unix.Access(path, unix.R_OK|unix.W_OK); err != nil {
			return fmt.Errorf("the rows with a faulty device need %s (%w): load its kernel module, or choose -slow all", path, err)
		}
	}
	if _, err := exec.LookPath("mkfs.ext4"); err != nil {
		return fmt.Errorf("the rows with a faulty device need e2fsprogs: %w", err)
	}
	return nil
}

func newDevice() (*device, error) {
	blocks, fuseMount, err := startBlocks()
	if err != nil {
		return nil, err
	}
	d := &device{blocks: blocks}
	loop, err := attachLoop(pathOf(fuseMount))
	fuseMount.Close()
	if err == nil {
		d.mount, err = mountDetached("ext4", map[string]string{"source": loop.Name()})
		loop.Close()
	}
	if err != nil {
		return nil, errors.Join(err, blocks.finish())
	}
	return d, nil
}

// startBlocks returns the helper that serves an empty ext4 image, and the FUSE file through which it does.
func startBlocks() (*helper, *os.File, error) {
	image, err := newImage()
	if err != nil {
		return nil, nil, err
	}
	defer image.Close()
	// os.OpenFile would make it non-blocking.
	descriptor, err := unix.Open("/dev/fuse", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, nil, fmt.Errorf("open /dev/fuse: %w", err)
	}
	connection := os.NewFile(uintptr(descriptor), "/dev/fuse")
	defer connection.Close()
	mount, err := mountDetached("fuse", map[string]string{
		"fd":       fmt.Sprint(descriptor),
		"rootmode": fmt.Sprintf("%o", unix.S_IFREG),
		"user_id":  fmt.Sprint(os.Geteuid()),
		"group_id": fmt.Sprint(os.Getegid()),
	})
	if err != nil {
		return nil, nil, err
	}
	blocks, err := startHelper("device", connection, image)
	if err != nil {
		mount.Close()
		return nil, nil, err
	}
	return blocks, mount, nil
}

func newImage() (*os.File, error) {
	descriptor, err := unix.MemfdCreate("image", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create an image: %w", err)
	}
	image := os.NewFile(uintptr(descriptor), "image")
	if err := image.Truncate(deviceBytes); err != nil {
		return nil, errors.Join(err, image.Close())
	}
	// Lazy initialization would write during the measurement.
	format := exec.Command("mkfs.ext4", "-q", "-b4096", "-Elazy_itable_init=0", "/proc/self/fd/3")
	format.ExtraFiles = []*os.File{image}
	if output, err := format.CombinedOutput(); err != nil {
		return nil, errors.Join(fmt.Errorf("mkfs.ext4: %w: %s", err, output), image.Close())
	}
	return image, nil
}

// mountDetached returns a mount that is in no process's namespace.
func mountDetached(kind string, options map[string]string) (*os.File, error) {
	context, err := unix.Fsopen(kind, unix.FSOPEN_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("mount %s, which needs CAP_SYS_ADMIN: %w", kind, err)
	}
	defer unix.Close(context)
	for name, value := range options {
		if err := unix.FsconfigSetString(context, name, value); err != nil {
			return nil, fmt.Errorf("mount %s with %s=%s: %w", kind, name, value, err)
		}
	}
	if err := unix.FsconfigCreate(context); err != nil {
		return nil, fmt.Errorf("mount %s: %w", kind, err)
	}
	mount, err := unix.Fsmount(context, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("mount %s: %w", kind, err)
	}
	return os.NewFile(uintptr(mount), kind), nil
}

// attachLoop returns a loop device that detaches itself when its last user has closed it.
func attachLoop(path string) (*os.File, error) {
	backing, err := unix.Open(path, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open the FUSE file: %w", err)
	}
	defer unix.Close(backing)
	settings := unix.LoopConfig{Fd: uint32(backing), Info: unix.LoopInfo64{Flags: unix.LO_FLAGS_AUTOCLEAR}}
	for attempt := 1; ; attempt++ {
		loop, err := openFreeLoop()
		if err != nil {
			return nil, err
		}
		if err = unix.IoctlLoopConfigure(int(loop.Fd()), &settings); err == nil {
			return loop, nil
		}
		loop.Close()
		if err != unix.EBUSY || attempt == loopAttemptsMax {
			return nil, fmt.Errorf("attach %s: %w", loop.Name(), err)
		}
	}
}

func openFreeLoop() (*os.File, error) {
	control, err := os.Open("/dev/loop-control")
	if err != nil {
		return nil, err
	}
	defer control.Close()
	index, err := unix.IoctlRetInt(int(control.Fd()), unix.LOOP_CTL_GET_FREE)
	if err != nil {
		return nil, fmt.Errorf("find a free loop device: %w", err)
	}
	return os.OpenFile(fmt.Sprint("/dev/loop", index), os.O_RDWR, 0)
}

func pathOf(file *os.File) string { return fmt.Sprint("/proc/self/fd/", file.Fd()) }

// path returns the name under which this process reaches a file on the device.
func (d *device) path(name string) string { return pathOf(d.mount) + "/" + name }

// delay makes each I/O take this long, until length has passed. It returns what earlier faults have delayed.
func (d *device) delay(each, length time.Duration) (delayed delayedIO, err error) {
	err = d.blocks.call([]any{int64(each), int64(length)}, &delayed.reads, &delayed.writes)
	return delayed, err
}

// heal ends the delays.
func (d *device) heal() (delayedIO, error) { return d.delay(0, 0) }

// close fails if the device stays attached. The member must have exited.
func (d *device) close() error { return errors.Join(d.mount.Close(), d.blocks.finish()) }
