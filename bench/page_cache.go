package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"
)

const evictionInterval = 50 * time.Millisecond

// limitPageCache evicts the files in dir from the page cache whenever they occupy more than limitBytes of it, which
// needs no privileges, unlike a cgroup. The returned function ends this and returns the largest size that was seen.
func limitPageCache(dir string, limitBytes uint64) (stop func() (peakBytes uint64, err error)) {
	ctx, cancel := context.WithCancel(context.Background())
	done, peak := make(chan error, 1), uint64(0)
	go func() {
		var err error
		for ; err == nil && ctx.Err() == nil; time.Sleep(evictionInterval) {
			var cached uint64
			cached, err = cachedBytes(dir)
			if peak = max(peak, cached); err == nil && cached > limitBytes {
				err = eachFile(dir, evictFile)
			}
		}
		done <- err
	}()
	return func() (uint64, error) {
		cancel()
		err := <-done
		return peak, err
	}
}

func syncFile(fd uintptr) error { return unix.Fsync(int(fd)) }

func evictFile(fd uintptr) error { return unix.Fadvise(int(fd), 0, 0, unix.FADV_DONTNEED) }

func cachedBytes(dir string) (total uint64, err error) {
	err = eachFile(dir, func(fd uintptr) error {
		var stat unix.Cachestat_t
		if err := unix.Cachestat(uint(fd), &unix.CachestatRange{}, &stat, 0); err != nil {
			return fmt.Errorf("cachestat, which needs Linux 6.5: %w", err)
		}
		total += stat.Cache * uint64(os.Getpagesize())
		return nil
	})
	return total, err
}

// eachFile visits the regular files below dir, and skips those that are deleted meanwhile.
func eachFile(dir string, visit func(fd uintptr) error) error {
	return filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			var file *os.File
			if file, err = os.Open(path); err == nil {
				err = errors.Join(visit(file.Fd()), file.Close())
			}
		}
		if errors.Is(err, fs.ErrNotExist) && path != dir {
			return nil
		}
		return err
	})
}
