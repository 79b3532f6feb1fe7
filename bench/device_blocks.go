package main

import (
	"bufio"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// How often a delayed request checks whether its fault has ended.
const delayPoll = 5 * time.Millisecond

// A blockFile is a FUSE file system whose root is one file: the blocks of a loop device.
type blockFile struct {
	fuse.RawFileSystem
	image int
	fault atomic.Pointer[ioFault]

	delayedReads, delayedWrites atomic.Int64
}

// An ioFault delays each read, write and flush, but never beyond its deadline.
type ioFault struct {
	delay    time.Duration
	deadline time.Time
}

// serveBlocks is the device helper. It inherits /dev/fuse and the image, and returns when the loop device is detached.
// It never opens the file system on that device, because its exit would then wait for its own responses.
func serveBlocks() error {
	file := &blockFile{RawFileSystem: fuse.NewDefaultRawFileSystem(), image: helperFirstFile + 1}
	file.fault.Store(&ioFault{})
	server, err := fuse.NewServer(file, fmt.Sprint("/dev/fd/", helperFirstFile), &fuse.MountOptions{MaxWrite: 1 << 20})
	if err != nil {
		return err
	}
	go file.receiveFaults()
	server.Serve()
	return nil
}

// receiveFaults reads a delay and a length from each line, and responds with the counts of delayed requests.
func (f *blockFile) receiveFaults() {
	defer f.fault.Store(&ioFault{})
	for input := bufio.NewReader(os.Stdin); ; {
		var delay, length time.Duration
		if _, err := fmt.Fscanln(input, &delay, &length); err != nil {
			return
		}
		f.fault.Store(&ioFault{delay, time.Now().Add(length)})
		fmt.Println(f.delayedReads.Load(), f.delayedWrites.Load())
	}
}

// delay waits for as long as the current fault requires, and counts the request if that is any time at all.
func (f *blockFile) delay(count *atomic.Int64) {
	start := time.Now()
	isDelayed := func() bool {
		fault := f.fault.Load()
		return time.Since(start) < fault.delay && time.Now().Before(fault.deadline)
	}
	if isDelayed() {
		count.Add(1)
	}
	for isDelayed() {
		time.Sleep(delayPoll)
	}
}

func (f *blockFile) GetAttr(_ <-chan struct{}, _ *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	out.Attr = fuse.Attr{Ino: fuse.FUSE_ROOT_ID, Size: deviceBytes, Mode: unix.S_IFREG | 0o600, Nlink: 1}
	out.SetTimeout(time.Hour)
	return fuse.OK
}

func (f *blockFile) Open(_ <-chan struct{}, _ *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	// A page cache below the loop device would hide the fault.
	out.OpenFlags = fuse.FOPEN_DIRECT_IO
	return fuse.OK
}

func (f *blockFile) Read(_ <-chan struct{}, in *fuse.ReadIn, buffer []byte) (fuse.ReadResult, fuse.Status) {
	f.delay(&f.delayedReads)
	count, err := unix.Pread(f.image, buffer[:in.Size], int64(in.Offset))
	return fuse.ReadResultData(buffer[:max(count, 0)]), fuse.ToStatus(err)
}

func (f *blockFile) Write(_ <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	f.delay(&f.delayedWrites)
	count, err := unix.Pwrite(f.image, data, int64(in.Offset))
	return uint32(max(count, 0)), fuse.ToStatus(err)
}

// Fsync receives the loop device's flushes.
func (f *blockFile) Fsync(<-chan struct{}, *fuse.FsyncIn) fuse.Status {
	f.delay(&f.delayedWrites)
	return fuse.OK
}
