package main

import (
	"context"
	"errors"
	"flag"
	"hash/crc32"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	idleWriters      = 100
	smallObjectBytes = 700
)

// Go collects garbage every two minutes when idle, so a shorter wait is unfair to etcd.
var idleWait = flag.Duration("idle-wait", 150*time.Second, "`time` without requests before memory-20k, memory-100k and -replace read the memory use")

// idleMemory puts, lists and updates keys under one watcher per node. Each round then reads the memory use of the same idle
// processes. The wait is part of the first sample, so that the products' waits overlap.
func idleMemory(keys int) func(*cluster) (workload, error) {
	return func(c *cluster) (workload, error) {
		updates := keys / 5
		watchers, err := watchOnEachNode(c)
		if err != nil {
			return workload{}, err
		}
		ctx, cancel := context.WithTimeout(context.Background(), batchTimeout)
		defer cancel()
		data := dataset{checksums: make([]uint32, keys), revisions: make([]int64, keys)}
		if err := putObjects(ctx, c, data, keys); err != nil {
			return workload{}, err
		}
		if err := listOnEachNode(ctx, c, data); err != nil {
			return workload{}, err
		}
		if err := putObjects(ctx, c, data, updates); err != nil {
			return workload{}, err
		}
		rested := time.Now().Add(*idleWait)
		return workload{takeSample: func() (sample, error) {
			time.Sleep(time.Until(rested))
			s, err := readMemory(c)
			for _, w := range watchers {
				err = errors.Join(err, w.check(keys+updates))
			}
			return s, err
		}}, nil
	}
}

// putObjects puts the first count keys, each with its own request. Every fifth value is large.
func putObjects(ctx context.Context, c *cluster, data dataset, count int) error {
	var load workload
	var taken atomic.Int64
	for len(load.clients) < idleWriters {
		client, err := c.connect()
		if err != nil {
			return err
		}
		defer client.Close()
		for range clientsPerConnection {
			load.clients = append(load.clients, func(ctx context.Context) error {
				i, size := int(taken.Add(1)-1), smallObjectBytes
				if i%5 == 0 {
					size = objectBytes
				}
				value := randomBytes(size)
				response, err := client.Put(ctx, key(i), string(value))
				if err != nil {
					return err
				}
				data.checksums[i] = crc32.ChecksumIEEE(value)
				return data.advance(i, response.Header.Revision)
			})
		}
	}
	return load.runCount(ctx, count)
}

func listOnEachNode(ctx context.Context, c *cluster, data dataset) error {
	keys := len(data.revisions)
	for _, url := range c.urls {
		client, err := c.connectTo(url)
		if err != nil {
			return err
		}
		for first := 0; first < keys; first += pageKeys {
			response, err := client.Get(ctx, key(first), clientv3.WithRange(key(keys)), clientv3.WithLimit(pageKeys))
			if err != nil {
				return err
			}
			if err := data.verify(response.Kvs, first, min(pageKeys, keys-first)); err != nil {
				return err
			}
		}
	}
	return nil
}

// readMemory returns the nodes' mean memory use and their highest peak.
func readMemory(c *cluster) (s sample, err error) {
	nodes := float64(len(c.Nodes))
	for _, n := range c.Nodes {
		residentKiB, residentErr := n.proc("status", "VmRSS")
		anonymousKiB, anonymousErr := n.proc("status", "RssAnon")
		peakKiB, peakErr := n.proc("status", "VmHWM")
		s.ResidentMiB += residentKiB / 1024 / nodes
		s.AnonymousMiB += anonymousKiB / 1024 / nodes
		s.LoadPeakMiB = max(s.LoadPeakMiB, peakKiB/1024)
		err = errors.Join(err, residentErr, anonymousErr, peakErr)
	}
	return s, err
}
