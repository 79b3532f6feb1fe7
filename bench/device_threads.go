package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	// Tokio's workers. Its blocking pool has another name.
	workerThread    = "netsy-serve"
	evaluatorThread = "netsy-evaluate"

	threadSamplePeriod = 10 * time.Millisecond
	// A thread is blocked if every sample for this long finds it in uninterruptible sleep.
	blockedAfter = 250 * time.Millisecond
	// On a busy machine, two samples alone can be that far apart.
	blockedSamplesMin = 5
)

// A servingThread is one sample of a thread that must never wait for a file.
type servingThread struct {
	// Its directory in /proc.
	path, name        string
	isUninterruptible bool
}

// A sleep is a series of consecutive samples that found a thread in uninterruptible sleep.
type sleep struct {
	since   time.Time
	samples int
}

// watchServingThreads samples netsy's serving threads until ctx ends, and returns an error for each that was blocked.
// It cannot see a thread that waits for a lock which a blocked thread holds; the latencies show that.
func watchServingThreads(ctx context.Context, pid int) error {
	isWorker := func(thread servingThread) bool { return thread.name == workerThread }
	if !slices.ContainsFunc(servingThreads(pid), isWorker) {
		return fmt.Errorf("netsy has no thread named %s, so its serving threads are unknown: run an older build as -baseline", workerThread)
	}
	sleeps, blocked := map[string]sleep{}, map[string]error{}
	for ; ctx.Err() == nil; time.Sleep(threadSamplePeriod) {
		for _, thread := range servingThreads(pid) {
			if !thread.isUninterruptible {
				delete(sleeps, thread.path)
				continue
			}
			s, continues := sleeps[thread.path]
			if !continues {
				s.since = time.Now()
			}
			s.samples++
			sleeps[thread.path] = s
			if s.samples >= blockedSamplesMin && time.Since(s.since) >= blockedAfter && blocked[thread.path] == nil {
				blocked[thread.path] = thread.describeBlock()
			}
		}
	}
	return errors.Join(slices.Collect(maps.Values(blocked))...)
}

// servingThreads skips the threads that exit meanwhile.
func servingThreads(pid int) (threads []servingThread) {
	paths, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
	for _, path := range paths {
		// It begins with "ID (comm) STATE".
		stat := readProc(path, "stat")
		nameStart, nameEnd := strings.Index(stat, "("), strings.LastIndex(stat, ")")
		if nameEnd < 0 {
			continue
		}
		name := stat[nameStart+1 : nameEnd]
		isMain := filepath.Base(path) == fmt.Sprint(pid)
		if isMain {
			name = "main"
		}
		if isMain || name == workerThread || name == evaluatorThread {
			threads = append(threads, servingThread{path, name, strings.HasPrefix(stat[nameEnd:], ") D")})
		}
	}
	return threads
}

func (t servingThread) describeBlock() error {
	call := readProc(t.path, "syscall")
	return fmt.Errorf("the serving thread %s (%s) was in uninterruptible sleep for %s\nwchan: %s\nsyscall: %s\nits first argument, as a file: %s\n%s",
		t.name, t.path, blockedAfter, readProc(t.path, "wchan"), call, t.fileOf(call), readProc(t.path, "stack"))
}

// fileOf returns the file whose descriptor is the first argument of this system call. A page fault has the number -1.
func (t servingThread) fileOf(call string) string {
	var number, descriptor int
	if _, err := fmt.Sscan(call, &number, &descriptor); err == nil && number >= 0 {
		if path, err := os.Readlink(fmt.Sprintf("%s/fd/%d", t.path, descriptor)); err == nil {
			return path
		}
	}
	return "none"
}

// readProc returns nothing if the thread has exited, or the kernel lacks that file.
func readProc(dir, name string) string {
	text, _ := os.ReadFile(filepath.Join(dir, name))
	return strings.TrimSpace(string(text))
}
