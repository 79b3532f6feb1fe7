package main

import (
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A disk delays a member's syncs through seccomp's user notifications; see seccomp_unotify(2). A preloaded library would
// miss etcd's, because Go does not call libc, and strace counts the calls of each thread apart.
type disk struct {
	fault   atomic.Pointer[syncFault]
	delayed atomic.Int64
}

// A syncFault delays the first sync, and then one of every period.
type syncFault struct {
	delay  time.Duration
	period int
}

// The kernel's struct seccomp_notif.
type notification struct {
	id            uint64
	thread, flags uint32
	call, arch    uint32
	address       uint64
	args          [6]uint64
}

// The kernel's struct seccomp_notif_resp.
type notificationResponse struct {
	id, value    uint64
	errno, flags uint32
}

// interceptSyncs makes every sync of this thread and its descendants wait for a response on the returned descriptor.
func interceptSyncs() (int, error) {
	const equals = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
	filter := []unix.SockFilter{
		// Loads the number of the system call.
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS},
		{Code: equals, K: unix.SYS_FSYNC, Jt: 2},
		{Code: equals, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}
	// As in a real sync, no signal but SIGKILL interrupts the wait.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, fmt.Errorf("intercept syncs, which needs Linux 5.19 and seccomp: %w", errno)
	}
	return int(listener), nil
}

// serve responds to the member's syncs until it exits. It delays only those in the data directory, because netsy's
// file store stands for a bucket on other machines.
func (d *disk) serve(listener int, dataDir string) {
	var waiting sync.WaitGroup
	defer unix.Close(listener)
	defer waiting.Wait()
	// Switches between the two threads on one core, which is faster. Kernels before 6.6 refuse it.
	unix.IoctlSetInt(listener, unix.SECCOMP_IOCTL_NOTIF_SET_FLAGS, unix.SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP)
	for count := 0; ; {
		events := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if unix.Poll(events, -1); events[0].Revents&unix.POLLHUP != 0 {
			return
		}
		var n notification
		if events[0].Revents&unix.POLLIN == 0 || !notifyControl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&n)) {
			continue
		}
		proceed := func() {
			response := notificationResponse{id: n.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			notifyControl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response))
		}
		if fault := d.fault.Load(); fault != nil && n.isInside(dataDir) {
			if count++; (count-1)%fault.period == 0 {
				d.delayed.Add(1)
				waiting.Go(func() { time.Sleep(fault.delay); proceed() })
				continue
			}
		}
		proceed()
	}
}

// notifyControl returns false if the member's call has ended meanwhile.
func notifyControl(listener int, request uintptr, argument unsafe.Pointer) bool {
	for {
		switch _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(listener), request, uintptr(argument)); errno {
		case 0, unix.ENOENT:
			return errno == 0
		case unix.EINTR:
		default:
			log.Fatalf("respond to a member's sync: %v", errno)
		}
	}
}

// isInside reports whether the call syncs this directory or something in it.
func (n notification) isInside(dir string) bool {
	path, pathErr := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", n.thread, int32(n.args[0])))
	dir, dirErr := filepath.EvalSymlinks(dir)
	return pathErr == nil && dirErr == nil && strings.HasPrefix(path+"/", dir+"/")
}
