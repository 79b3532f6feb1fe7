package main

import (
	"context"
	"errors"
	"flag"
	"time"
)

const (
	idleKeys, idleValueBytes = 100_000, 512
	idleWriters              = 100
)

// Go collects garbage every two minutes when idle, so a shorter wait is unfair to etcd.
var idleWait = flag.Duration("idle-wait", 150*time.Second, "`time` without requests before the idle-memory row and -replace read the memory use")

// idleMemory puts each key once, with its own request. Each round then reads the memory use of the same idle process.
func idleMemory(c *cluster) (workload, error) {
	var load workload
	for len(load.clients) < idleWriters {
		client, err := c.connect()
		if err != nil {
			return workload{}, err
		}
		for range clientsPerConnection {
			next := len(load.clients)
			load.clients = append(load.clients, func(ctx context.Context) error {
				_, err := client.Put(ctx, key(next), string(randomBytes(idleValueBytes)))
				next += idleWriters
				return err
			})
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), batchTimeout)
	defer cancel()
	err := load.runCount(ctx, idleKeys)
	rested := time.Now().Add(*idleWait)
	return workload{takeSample: func() (sample, error) {
		time.Sleep(time.Until(rested))
		residentKiB, residentErr := c.Nodes[0].proc("status", "VmRSS")
		anonymousKiB, anonymousErr := c.Nodes[0].proc("status", "RssAnon")
		peakKiB, peakErr := c.Nodes[0].proc("status", "VmHWM")
		s := sample{ResidentMiB: residentKiB / 1024, AnonymousMiB: anonymousKiB / 1024, LoadPeakMiB: peakKiB / 1024}
		return s, errors.Join(residentErr, anonymousErr, peakErr)
	}}, err
}
