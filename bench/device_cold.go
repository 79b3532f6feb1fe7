package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"
	"unsafe"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"
)

const (
	// 40 MiB of values. Reads avoid the latest half, which netsy may still have in memory.
	coldKeys = 10_000
	// As many as netsy has workers on two cores.
	coldGetters = 2
)

// readCold gets old values at the member, and compares others through the next member, until ctx ends. It returns the
// slowest of those requests. No comparison succeeds, so the revision stays that of probeKey.
func (t *trial) readCold(ctx context.Context, member int, data dataset) (time.Duration, error) {
	// key(0) is probeKey.
	oldIndex := func() int { return 1 + rand.N(coldKeys/2) }
	there := etcdserverpb.NewKVClient(t.connections[member])
	get := func(ctx context.Context) error {
		index := oldIndex()
		response, err := there.Range(ctx, &etcdserverpb.RangeRequest{Key: []byte(key(index))})
		if err != nil {
			return err
		}
		return data.verify(response.Kvs, index, 1)
	}
	elsewhere := etcdserverpb.NewKVClient(t.connections[(member+1)%len(t.connections)])
	compare := func(ctx context.Context) error { return compareValue(ctx, elsewhere, []byte(key(oldIndex()))) }
	clients := append(slices.Repeat([]request{get}, coldGetters), compare)
	slowest := make([]time.Duration, len(clients))
	err := parallel(ctx, len(clients), func(ctx context.Context, client int) error {
		for ; ctx.Err() == nil; time.Sleep(retryPause) {
			start := time.Now()
			if err := clients[client](ctx); err != nil && !isTransient(err) && ctx.Err() == nil {
				return err
			}
			slowest[client] = max(slowest[client], time.Since(start))
		}
		return nil
	})
	if errors.Is(err, context.Canceled) {
		err = nil
	}
	return slices.Max(slowest), err
}

// compareValue sends a transaction that could write, so the leader must evaluate it.
func compareValue(ctx context.Context, kv etcdserverpb.KVClient, name []byte) error {
	otherValue := &etcdserverpb.Compare_Value{Value: []byte("another value")}
	put := &etcdserverpb.RequestOp_RequestPut{RequestPut: &etcdserverpb.PutRequest{Key: name}}
	response, err := kv.Txn(ctx, &etcdserverpb.TxnRequest{
		Compare: []*etcdserverpb.Compare{{Key: name, Target: etcdserverpb.Compare_VALUE, TargetUnion: otherValue}},
		Success: []*etcdserverpb.RequestOp{{Request: put}},
	})
	if err == nil && response.Succeeded {
		return fmt.Errorf("a comparison of %s with another value succeeded", name)
	}
	return err
}

// evictData removes the member's data directory from the page cache.
func (m *member) evictData() error {
	dir := m.device.path(deviceData)
	return errors.Join(eachFile(dir, syncFile), m.pageOutMappings(), eachFile(dir, evictFile))
}

// pageOutMappings evicts the files that the member maps shared and read-only, as etcd does its database. evictFile skips those.
func (m *member) pageOutMappings() error {
	mappings, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", m.pid))
	if err != nil {
		return err
	}
	process, err := unix.PidfdOpen(m.pid, 0)
	if err != nil {
		return os.NewSyscallError("pidfd_open", err)
	}
	defer unix.Close(process)
	for line := range strings.Lines(string(mappings)) {
		var start, end uintptr
		if _, err := fmt.Sscanf(line, "%x-%x r--s", &start, &end); err != nil || !strings.Contains(line, m.dataDir) {
			continue
		}
		region := unix.RemoteIovec{Base: start, Len: int(min(end-start, deviceBytes))}
		_, _, errno := unix.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(process), uintptr(unsafe.Pointer(&region)), 1, unix.MADV_PAGEOUT, 0, 0)
		if errno != 0 {
			return os.NewSyscallError("process_madvise", errno)
		}
	}
	return nil
}
