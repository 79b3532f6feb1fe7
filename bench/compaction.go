package main

import (
	"context"
	"errors"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// As in a busy cluster, an interval writes more than twice the live data.
	writesPerInterval = keyCount * 5 / 2
	// After this many intervals, the file has its final size and reuses what compaction frees.
	warmUpIntervals = 2
	// Longer than netsy takes to notice free pages.
	reclaimWait  = 3 * time.Second
	batchTimeout = 10 * time.Minute
)

// compactedWrites measures one compaction interval a round. Like kube-apiserver, it compacts to the revision at which the
// previous interval ended.
func compactedWrites(c *cluster) (workload, error) {
	writes, err := compareAndPuts(0)(c)
	if err != nil {
		return workload{}, err
	}
	client, err := c.connect()
	if err != nil {
		return workload{}, err
	}
	interval := func() error {
		ctx, cancel := context.WithTimeout(context.Background(), batchTimeout)
		defer cancel()
		previous, err := client.Get(ctx, key(0))
		if err == nil {
			err = writes.runCount(ctx, writesPerInterval)
		}
		if err == nil {
			// Waiting for the deletion keeps its cost in this interval.
			_, err = client.Compact(ctx, previous.Header.Revision, clientv3.WithCompactPhysical())
		}
		time.Sleep(reclaimWait)
		settle([]*cluster{c})
		return err
	}
	for i := 0; i < warmUpIntervals && err == nil; i++ {
		err = interval()
	}
	return workload{takeSample: func() (sample, error) { return sampleInterval(c, interval) }}, err
}

// runCount sends count requests, an equal share from each client.
func (w workload) runCount(ctx context.Context, count int) error {
	return parallel(ctx, len(w.clients), func(ctx context.Context, client int) (err error) {
		for i := client; i < count && err == nil; i += len(w.clients) {
			err = w.clients[client](ctx)
		}
		return err
	})
}

func sampleInterval(c *cluster, interval func() error) (sample, error) {
	generator := []int{os.Getpid()}
	writtenBefore, beforeErr := c.Nodes[0].proc("io", "wchar")
	_, idleBefore := idleSeconds()
	start, serverBefore, clientBefore := time.Now(), cpuSeconds(c.pids), cpuSeconds(generator)
	err := interval()
	elapsed, server, client := time.Since(start).Seconds(), cpuSeconds(c.pids)-serverBefore, cpuSeconds(generator)-clientBefore
	cores, idle := idleSeconds()
	written, afterErr := c.Nodes[0].proc("io", "wchar")
	return sample{PerSecond: writesPerInterval / elapsed, ServerCores: server / elapsed, ClientCores: client / elapsed,
		OtherPercent: max(0, 100-100*(idle-idleBefore+server+client)/(cores*elapsed)),
		WrittenKB:    (written - writtenBefore) / 1e3 / writesPerInterval}, errors.Join(err, beforeErr, afterErr)
}
