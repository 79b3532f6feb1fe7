package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	shrinkPutRate       = 500
	shrinkPutClients    = 50
	shrinkKeysPerDelete = 50_000
	shrinkTimeout       = time.Hour
)

var shrinkGiB = flag.Float64("shrink", 0, "instead of the rows, measure puts while a file with this many `GiB` of values shrinks to a tenth")

// These turn snapshots off, whose work would be measured too.
var shrinkSettings = map[string]any{"snapshot.threshold_records": 1 << 40, "snapshot.threshold_size_mb": 1 << 20,
	"snapshot.threshold_age_minutes": 0, "limits.history_bytes_max": "0 B"}

// reportShrink deletes the older nine tenths of the keys, and compares puts before that with puts while the file shrinks.
func reportShrink(netsy product) error {
	c, err := startCluster(netsy, topology{nodes: 1, settings: shrinkSettings})
	if err != nil {
		return err
	}
	defer c.close()
	keys, node := int(*shrinkGiB*(1<<30))/objectBytes, c.Nodes[0]
	_, loadErr := populate(c, keys, sparseValue)
	client, connectErr := c.connect()
	if err := errors.Join(loadErr, connectErr); err != nil {
		return err
	}
	load := workload{rate: shrinkPutRate}
	for range shrinkPutClients {
		load.clients = append(load.clients, func(ctx context.Context) error {
			_, err := client.Put(ctx, fmt.Sprint("/other/", rand.N(keyCount)), string(randomBytes(smallValueBytes)))
			return err
		})
	}
	settle([]*cluster{c})
	before, putErr := load.run(time.Duration(*rounds) * sampleDuration())
	full, sizeErr := node.metric("etcd_mvcc_db_total_size_in_bytes")
	if err := errors.Join(putErr, sizeErr, deleteKeys(client, 0, keys/10*9), compact(client)); err != nil {
		return err
	}
	var during []time.Duration
	start := time.Now()
	for size, last := full, full; size > full/8+float64(len(during)*2*smallValueBytes); last = size {
		latencies, putErr := load.run(time.Second)
		if size, sizeErr = node.metric("etcd_mvcc_db_total_size_in_bytes"); errors.Join(putErr, sizeErr) != nil {
			return errors.Join(putErr, sizeErr)
		}
		switch {
		case time.Since(start) > shrinkTimeout:
			return fmt.Errorf("the file still has %.0f bytes after %s: see %s", size, shrinkTimeout, node.Log)
		case len(during) == 0 && size >= last:
			// The compaction has not freed enough yet.
			start = time.Now()
		default:
			during = append(during, latencies...)
			log.Printf("shrink: %.0f MiB, p99 %.1f ms", size/(1<<20), percentileMs(latencies, 99))
		}
	}
	fmt.Printf("| measure | before | while a file of %s GiB shrinks |\n|---|---|---|\n", number(full/(1<<30)))
	for _, percent := range []int{50, 99, 100} {
		fmt.Printf("| Puts, p%d ms | %s | %s |\n", percent, number(percentileMs(before, percent)), number(percentileMs(during, percent)))
	}
	fmt.Printf("| Duration, s | | %s |\n", number(time.Since(start).Seconds()))
	return nil
}

func deleteKeys(kv clientv3.KV, first, end int) error {
	for ; first < end; first += shrinkKeysPerDelete {
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		_, err := kv.Delete(ctx, key(first), clientv3.WithRange(key(min(end, first+shrinkKeysPerDelete))))
		if cancel(); err != nil {
			return err
		}
	}
	return nil
}
