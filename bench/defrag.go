package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// One key of this many stays. 1 GiB of values makes netsy's file 1.1 GiB, and leaves 57 MiB.
const defragKeysPerLiveKey = 18

var defragGiB = flag.String("defrag", "", "instead of the rows, measure a defragmentation after storing these `GiB` of values, such as 0.5,1")

var defragOldestFirst = flag.Bool("defrag-oldest-first", false, "with -defrag, delete the older keys in both rounds, so that the newest stay")

// reportDefrag prints one group of lines for each size.
func reportDefrag(product) error {
	var sizes []float64
	for text := range strings.SplitSeq(*defragGiB, ",") {
		gib, err := strconv.ParseFloat(text, 64)
		if err != nil || !(gib >= 0.01 && gib <= quotaBytes>>32) {
			return fmt.Errorf("-defrag has %q: give sizes from 0.01 to %d GiB, separated by commas", text, quotaBytes>>32)
		}
		sizes = append(sizes, gib)
	}
	products := selectedProducts()
	fmt.Print(slowHeader(products))
	for _, gib := range sizes {
		r := slowRow{name: fmt.Sprint("defrag ", gib), title: fmt.Sprintf("Defragment after storing %g GiB", gib)}
		readings, err := takeTurns(r.name, products, func(p product) ([]reading, error) { return measureDefrag(p, gib) })
		if err != nil {
			return fmt.Errorf("%s failed: %w", r.name, err)
		}
		fmt.Print(slowLines(r, readings))
	}
	return nil
}

// measureDefrag deletes and compacts the newer half of the keys, and then the oldest. So the pages at the end of the file
// are deep in SQLite's free list, and the live pages have to move. With -defrag-oldest-first, they are the end of the file.
func measureDefrag(p product, gib float64) ([]reading, error) {
	c, err := startCluster(p, topology{nodes: 1, settings: shrinkSettings})
	if err != nil {
		return nil, err
	}
	defer c.close()
	keys := int(gib * (1 << 30) / objectBytes)
	liveKeys := keys / defragKeysPerLiveKey
	firstLive := keys/2 - liveKeys
	rounds := [2][2]int{{keys / 2, keys}, {0, firstLive}}
	if *defragOldestFirst {
		firstLive = keys - liveKeys
		rounds = [2][2]int{{0, keys / 2}, {keys / 2, firstLive}}
	}
	data, loadErr := populate(c, keys, sparseValue)
	client, connectErr := c.connect()
	if err := errors.Join(loadErr, connectErr); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), shrinkTimeout)
	defer cancel()
	if err := c.purge(ctx, client, rounds[0][0], rounds[0][1]); err != nil {
		return nil, err
	}
	// Half of the file is not enough for netsy to shrink it by itself. That starts during the second compaction.
	settle([]*cluster{c})
	full, fullErr := c.takeUsage(ctx, client)
	purgeErr := c.purge(ctx, client, rounds[1][0], rounds[1][1])
	before, beforeErr := c.takeUsage(ctx, client)
	if err := errors.Join(fullErr, purgeErr, beforeErr); err != nil {
		return nil, errors.Join(err, c.check())
	}
	_, defragErr := client.Defragment(ctx, c.urls[0])
	after, afterErr := c.takeUsage(ctx, client)
	live, liveErr := client.Get(ctx, key(0), clientv3.WithRange(key(keys)))
	if err := errors.Join(defragErr, afterErr, liveErr, c.check()); err != nil {
		return nil, err
	}
	if after.fileMiB > full.fileMiB/4 {
		return nil, fmt.Errorf("the file still has %.0f of %.0f MiB after the defragmentation", after.fileMiB, full.fileMiB)
	}
	cpuSeconds := after.cpuSeconds - before.cpuSeconds
	return []reading{
		{"live values, MiB", "", float64(liveKeys*objectBytes) / (1 << 20)},
		{"file before the second compaction, MiB", "", full.fileMiB},
		{"file before, MiB", "", before.fileMiB},
		{"file after, MiB", "", after.fileMiB},
		{"CPU, s", fmt.Sprintf("%.3g", 5*gib), cpuSeconds},
		{"CPU per GiB stored, s", "5", cpuSeconds / gib},
		{"read through system calls, MiB", "", after.readMiB - before.readMiB},
		{"elapsed, s", "", after.at.Sub(before.at).Seconds()},
		{"CPU with the second deletion and compaction, s", "", after.cpuSeconds - full.cpuSeconds},
	}, data.verify(live.Kvs, firstLive, liveKeys)
}

// purge deletes these keys, compacts, and waits until their rows are gone.
func (c *cluster) purge(ctx context.Context, kv clientv3.KV, first, end int) error {
	if err := deleteKeys(kv, first, end); err != nil {
		return err
	}
	// A compaction keeps the tombstones of its own revision.
	response, err := kv.Put(ctx, "/other", "")
	if err == nil {
		_, err = kv.Compact(ctx, response.Header.Revision, clientv3.WithCompactPhysical())
	}
	if err != nil {
		return err
	}
	return retry(ctx, func(context.Context) error { return c.checkNoBacklog() })
}

// checkNoBacklog fails if netsy has not deleted all compacted rows yet.
func (c *cluster) checkNoBacklog() error {
	if c.server == "etcd" {
		return nil
	}
	backlog, err := c.Nodes[0].metric("netsy_compaction_backlog_bytes")
	if err == nil && backlog > 0 {
		return fmt.Errorf("%.0f bytes of compacted rows are not deleted yet", backlog)
	}
	return err
}

// A nodeUsage is what the first node has used so far.
type nodeUsage struct {
	at                           time.Time
	cpuSeconds, readMiB, fileMiB float64
}

func (c *cluster) takeUsage(ctx context.Context, client *clientv3.Client) (nodeUsage, error) {
	usage := nodeUsage{at: time.Now(), cpuSeconds: cpuSeconds(c.pids)}
	readBytes, readErr := c.Nodes[0].proc("io", "rchar")
	status, statusErr := client.Status(ctx, c.urls[0])
	if err := errors.Join(readErr, statusErr); err != nil {
		return usage, err
	}
	usage.readMiB = readBytes / (1 << 20)
	usage.fileMiB = float64(status.DbSize) / (1 << 20)
	return usage, nil
}
