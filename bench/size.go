package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	pageKeys        = 500
	writers         = 100
	putsPerSecond   = 500
	compactionPause = 2 * time.Second
	snapshotTimeout = time.Hour
)

var (
	memoryMiB        = flag.Uint64("memory-mib", 0, "with -sizes, the node's cgroup memory limit; 0 is no limit")
	randomValueBytes = flag.Int("random-bytes", 256, "with -sizes, the random part of each value; the rest is zeros, which keeps the bucket small")
	idleSnapshot     = flag.Bool("idle-snapshot", false, "with -sizes, send no requests during the snapshot")
)

// A sizeRun is one node with one amount of data, and the figures that were measured on it so far.
type sizeRun struct {
	*cluster
	client *clientv3.Client
	data   dataset
	keys   int
	names  []string
	values []float64
}

// reportSizes prints a table with a column for each of -sizes.
func reportSizes(netsy product) error {
	if *randomValueBytes < 0 || *randomValueBytes > objectBytes {
		return fmt.Errorf("-random-bytes is %d: give 0 to %d", *randomValueBytes, objectBytes)
	}
	var runs []*sizeRun
	header, rule := "| measure |", "|---|"
	for size := range strings.SplitSeq(*sizes, ",") {
		gib, err := strconv.ParseFloat(size, 64)
		if err != nil || !(gib >= 0.1 && gib <= quotaBytes>>31) {
			return fmt.Errorf("-sizes has %q: give sizes from 0.1 to %d GiB, separated by commas", size, quotaBytes>>31)
		}
		runs = append(runs, &sizeRun{keys: int(gib * (1 << 30) / objectBytes)})
		header, rule = header+" "+size+" GiB |", rule+"---|"
	}
	for _, run := range runs {
		if err := run.measure(netsy); err != nil {
			return fmt.Errorf("%d keys: %w", run.keys, err)
		}
	}
	fmt.Printf("%s\n%s\n", header, rule)
	for i, name := range runs[0].names {
		fmt.Print("| ", name, " |")
		for _, run := range runs {
			fmt.Print(" ", number(run.values[i]), " |")
		}
		fmt.Println()
	}
	return nil
}

func (r *sizeRun) record(name string, value float64) {
	log.Printf("%d keys: %s: %s", r.keys, name, number(value))
	r.names, r.values = append(r.names, name), append(r.values, value)
}

func (r *sizeRun) measure(netsy product) (err error) {
	// The first snapshot becomes due in the snapshot step, and no second one follows.
	settings := map[string]any{"snapshot.threshold_records": r.keys + r.keys/100, "snapshot.threshold_size_mb": 1 << 20,
		"snapshot.threshold_age_minutes": 0, "limits.history_bytes_max": "0 B"}
	if r.cluster, err = startCluster(netsy, topology{nodes: 1, settings: settings}); err != nil {
		return err
	}
	defer r.close()
	if r.client, err = r.connect(); err != nil {
		return err
	}
	if *memoryMiB > 0 {
		if err := r.limitMemory(*memoryMiB << 20); err != nil {
			return err
		}
	}
	if *pageCacheMiB > 0 {
		stop := limitPageCache(r.Nodes[0].Data, *pageCacheMiB<<20)
		defer func() {
			peakBytes, limitErr := stop()
			r.record("Peak page cache of the data directory, MiB", float64(peakBytes>>20))
			err = errors.Join(err, limitErr)
		}()
	}
	for _, step := range []func() error{r.load, r.read, r.snapshot, r.restart("kill", "kill -9"), r.restart("stop", "SIGTERM")} {
		if err := errors.Join(step(), r.check()); err != nil {
			return err
		}
	}
	return nil
}

func sparseValue() []byte {
	return append(randomBytes(*randomValueBytes), make([]byte, objectBytes-*randomValueBytes)...)
}

func (r *sizeRun) load() (err error) {
	log.Printf("%d keys: loading; the node logs to %s", r.keys, r.Nodes[0].Log)
	start := time.Now()
	r.data, err = populate(r.cluster, r.keys, sparseValue)
	r.record("Load, MiB/s", float64(r.keys*objectBytes>>20)/time.Since(start).Seconds())
	settle([]*cluster{r.cluster})
	return err
}

// page requests a page as Kubernetes does: the response also counts the keys that follow.
func (r *sizeRun) page(first, limit int) request {
	return func(ctx context.Context) error {
		response, err := r.client.Get(ctx, key(first), clientv3.WithRange(key(r.keys)), clientv3.WithLimit(int64(limit)))
		if err != nil {
			return err
		}
		if response.Count != int64(r.keys-first) {
			return fmt.Errorf("a read from %s counted %d keys instead of %d", key(first), response.Count, r.keys-first)
		}
		return r.data.verify(response.Kvs, first, limit)
	}
}

func (r *sizeRun) read() error {
	randomKey := func(ctx context.Context) error { return r.page(rand.N(r.keys), 1)(ctx) }
	for _, read := range []struct {
		name    string
		request request
	}{
		{"First page of 500 keys, p50 ms", r.page(0, pageKeys)},
		{"One key and a count of all, p50 ms", r.page(0, 1)},
		{"A random key, p50 ms", randomKey},
	} {
		latencies, err := workload{clients: []request{read.request}}.run(sampleDuration())
		if err != nil {
			return err
		}
		r.record(read.name, percentileMs(latencies, 50))
	}
	return nil
}

// overwrite returns a request that puts a random one of the keys.
func overwrite(kv clientv3.KV, keys int, newValue func() []byte) request {
	return func(ctx context.Context) error {
		_, err := kv.Put(ctx, key(rand.N(keys)), string(newValue()))
		return err
	}
}

func overwriteOnePercent(kv clientv3.KV, keys int, newValue func() []byte) error {
	put := overwrite(kv, keys, newValue)
	ctx, cancel := context.WithTimeout(context.Background(), snapshotTimeout)
	defer cancel()
	return parallel(ctx, writers, func(ctx context.Context, writer int) (err error) {
		for i := writer; i < keys/100 && err == nil; i += writers {
			err = put(ctx)
		}
		return err
	})
}

// compact compacts to the current revision.
func compact(kv clientv3.KV) error {
	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()
	response, err := kv.Get(ctx, key(0))
	if err == nil {
		_, err = kv.Compact(ctx, response.Header.Revision)
	}
	return err
}

// snapshot overwrites 1 % of the keys, which makes the snapshot due, and measures puts until it is written.
func (r *sizeRun) snapshot() error {
	if written, err := r.Nodes[0].metric("netsy_snapshots_total"); err != nil || written > 0 {
		return errors.Join(err, fmt.Errorf("expected no snapshot before the measured one: see %s", r.Nodes[0].Log))
	}
	if err := overwriteOnePercent(r.client, r.keys, sparseValue); err != nil {
		return err
	}
	var all []time.Duration
	start := time.Now()
	for snapshots := 0.0; snapshots == 0; {
		if time.Since(start) > snapshotTimeout {
			return fmt.Errorf("no snapshot after %s: see %s", snapshotTimeout, r.Nodes[0].Log)
		}
		var latencies []time.Duration
		var putErr, metricErr error
		if *idleSnapshot {
			time.Sleep(100 * time.Millisecond)
		} else {
			latencies, putErr = r.compactAndPut()
		}
		snapshots, metricErr = r.Nodes[0].metric("netsy_snapshots_total")
		if err := errors.Join(putErr, metricErr); err != nil {
			return err
		}
		all = append(all, latencies...)
	}
	compacted, err := r.Nodes[0].metric("netsy_rows_compacted_total")
	r.record("Snapshot, MiB/s", float64(r.keys*objectBytes>>20)/time.Since(start).Seconds())
	if !*idleSnapshot {
		r.record("Rows deleted by compaction meanwhile", compacted)
		r.record("Puts meanwhile, p50 ms", percentileMs(all, 50))
		r.record("Puts meanwhile, p99 ms", percentileMs(all, 99))
	}
	peakKiB, peakErr := r.Nodes[0].proc("status", "VmHWM")
	r.record("Peak memory, MiB", peakKiB/1024)
	return errors.Join(err, peakErr)
}

func (r *sizeRun) compactAndPut() ([]time.Duration, error) {
	if err := compact(r.client); err != nil {
		return nil, err
	}
	clients := slices.Repeat([]request{overwrite(r.client, r.keys, sparseValue)}, writers)
	return workload{rate: putsPerSecond, clients: clients}.run(compactionPause)
}

// restart returns a step that ends the node directly after writes and a compaction, and starts it with a cold cache.
func (r *sizeRun) restart(command, signal string) func() error {
	return func() (err error) {
		if _, err := r.compactAndPut(); err != nil {
			return err
		}
		elapsed, err := r.cluster.restart(command, true)
		if err != nil {
			return err
		}
		readBytes, readErr := r.Nodes[0].proc("io", "read_bytes")
		peakKiB, peakErr := r.Nodes[0].proc("status", "VmHWM")
		r.record("Restart after "+signal+", s", elapsed.Seconds())
		r.record("Read from disk by it, % of the values' size", 100*readBytes/float64(r.keys*objectBytes))
		r.record("Peak memory after it, MiB", peakKiB/1024)
		r.client, err = r.connect()
		return errors.Join(readErr, peakErr, err)
	}
}
