package main

import (
	"context"
	"errors"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// restarts loads -keys small values once. Each round then restarts the node and reads its memory use.
func restarts(c *cluster) (workload, error) {
	data, err := populate(c, *keyTotal, func() []byte { return randomBytes(smallValueBytes) })
	if err != nil {
		return workload{}, err
	}
	settle([]*cluster{c})
	loadPeakKiB, err := c.Nodes[0].proc("status", "VmHWM")
	return workload{takeSample: func() (sample, error) {
		elapsed, err := c.restart("stop", false)
		if err != nil {
			return sample{}, err
		}
		peakKiB, peakErr := c.Nodes[0].proc("status", "VmHWM")
		anonymousKiB, anonymousErr := c.Nodes[0].proc("status", "RssAnon")
		s := sample{RestartSeconds: elapsed.Seconds(), LoadPeakMiB: loadPeakKiB / 1024, RestartPeakMiB: peakKiB / 1024,
			AnonymousMiB: anonymousKiB / 1024}
		return s, errors.Join(peakErr, anonymousErr, checkKeys(c, data))
	}}, err
}

// checkKeys checks the number of keys, and the first page of them.
func checkKeys(c *cluster, data dataset) error {
	client, err := c.connect()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()
	response, err := client.Get(ctx, key(0), clientv3.WithRange(key(*keyTotal)), clientv3.WithLimit(pageKeys))
	if err != nil {
		return err
	}
	if response.Count != int64(*keyTotal) {
		return fmt.Errorf("the restarted node has %d keys instead of %d", response.Count, *keyTotal)
	}
	return data.verify(response.Kvs, 0, pageKeys)
}
