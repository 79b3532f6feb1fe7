package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	replacementsMax   = 50_000
	replaceRatioMax   = 1.2
	replacePutPause   = 10 * time.Millisecond
	replacePutTimeout = 2 * time.Second
	replaceKeyPrefix  = "/written/"
	copyWriters       = 32
	// After a restart, the Elector's lock changes hands, the new Primary checks the bucket, and the nodes use the bucket
	// more often until the cluster has been steady for 40 s.
	restAfterRestart = 75 * time.Second
)

var replacements = flag.Int("replace", 0, "instead of the rows, replace this many `machines` of three under writes, and compare with a new cluster")

// A groupCost is what the comparison measures of one cluster.
type groupCost struct {
	requestsPerMinute, residentMiB float64
	startMs                        []float64
}

// reportReplacements compares a cluster that has replaced many machines with a new cluster that has the same data.
func reportReplacements(netsy product) error {
	if *replacements < 1 || *replacements > replacementsMax {
		return fmt.Errorf("-replace is %d: give 1 to %d machines", *replacements, replacementsMax)
	}
	if *idleWait < time.Second {
		return fmt.Errorf("-idle-wait is %s: give at least 1s", *idleWait)
	}

	dir, err := os.MkdirTemp("", "netsy-replace-")
	if err != nil {
		return err
	}
	fresh := &group{name: "new", program: netsy.program, dir: filepath.Join(dir, "new")}
	aged := &group{name: "old", program: netsy.program, dir: filepath.Join(dir, "old")}

	err = replaceAndCompare(fresh, aged)
	fresh.close()
	aged.close()
	if err != nil {
		return fmt.Errorf("%w\nthe logs are in %s", err, dir)
	}
	return os.RemoveAll(dir)
}

func replaceAndCompare(fresh, aged *group) error {
	if err := aged.start(); err != nil {
		return err
	}
	if err := storeObjects(aged); err != nil {
		return err
	}

	ctx, stopWriting := context.WithCancel(context.Background())
	written := make(chan []string)
	go func() { written <- writeUntilDone(ctx, aged) }()
	durations, err := replaceMachines(aged)
	stopWriting()
	acknowledged := <-written
	if err != nil {
		return err
	}

	stored, err := readWrites(aged, acknowledged)
	if err != nil {
		return err
	}
	log.Printf("replace: all %d acknowledged writes exist; waiting for the killed nodes to be deregistered", len(acknowledged))
	if err := aged.awaitDeregistrations(); err != nil {
		return err
	}

	log.Print("replace: starting a new cluster with the same data")
	if err := fresh.start(); err != nil {
		return err
	}
	if err := errors.Join(storeObjects(fresh), copyWrites(fresh, stored)); err != nil {
		return err
	}

	costs, err := measureCosts([]*group{fresh, aged})
	if err != nil {
		return err
	}
	printCosts(costs[0], costs[1])
	fmt.Printf("\nA replacement took %s s (median), and at most %s s. None of %d acknowledged writes is missing.\n",
		number(median(durations)), number(slices.Max(durations)), len(acknowledged))
	return nil
}

// replaceMachines replaces the oldest machine again and again, and returns the seconds that each replacement took.
func replaceMachines(g *group) (durations []float64, err error) {
	signals := []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM}
	for done := range *replacements {
		oldest := g.machines[0]
		signal := signals[done%len(signals)]
		start := time.Now()
		if err := replaceMachine(g, oldest, signal); err != nil {
			return nil, fmt.Errorf("replacement %d, of %s (%s): %w", done+1, oldest.Name, signal, err)
		}

		took := time.Since(start).Seconds()
		durations = append(durations, took)
		log.Printf("replace: %d of %d, %s (%s) in %.1f s", done+1, *replacements, oldest.Name, signal, took)
	}
	return durations, nil
}

func replaceMachine(g *group, m *machine, signal syscall.Signal) error {
	if err := g.remove(m, signal); err != nil {
		return err
	}
	if _, err := g.add(); err != nil {
		return err
	}
	return g.awaitVoters()
}

// writeUntilDone puts new keys through random machines, and returns those that were acknowledged. A key is its own value.
func writeUntilDone(ctx context.Context, g *group) (acknowledged []string) {
	for count := 0; ctx.Err() == nil; count++ {
		time.Sleep(replacePutPause)
		client := g.anyClient()
		if client == nil {
			continue
		}

		key := fmt.Sprintf("%s%09d", replaceKeyPrefix, count)
		putCtx, cancel := context.WithTimeout(ctx, replacePutTimeout)
		_, err := client.Put(putCtx, key, key)
		cancel()
		if err == nil {
			acknowledged = append(acknowledged, key)
		}
	}
	return acknowledged
}

// readWrites returns what writeUntilDone has stored. It fails unless every machine has every acknowledged write.
func readWrites(g *group, acknowledged []string) (stored []*mvccpb.KeyValue, err error) {
	if len(acknowledged) == 0 {
		return nil, errors.New("no write was acknowledged during the replacements")
	}

	for _, m := range g.machines {
		err := retry(context.Background(), func(ctx context.Context) error {
			response, err := m.client.Get(ctx, replaceKeyPrefix, clientv3.WithPrefix())
			if err == nil {
				stored = response.Kvs
			}
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("read from %s: %w", m.Name, err)
		}

		values := map[string]string{}
		for _, kv := range stored {
			values[string(kv.Key)] = string(kv.Value)
		}
		missing := slices.DeleteFunc(slices.Clone(acknowledged), func(key string) bool { return values[key] == key })
		if len(missing) > 0 {
			return nil, fmt.Errorf("%s lacks %d of %d acknowledged writes, first %s", m.Name, len(missing), len(acknowledged), missing[0])
		}
	}
	return stored, nil
}

// copyWrites puts each key by itself. The length of the log decides how a new node loads the data.
func copyWrites(g *group, stored []*mvccpb.KeyValue) error {
	return parallel(context.Background(), copyWriters, func(ctx context.Context, writer int) error {
		for index := writer; index < len(stored); index += copyWriters {
			kv := stored[index]
			putCtx, cancel := context.WithTimeout(ctx, drainTimeout)
			_, err := g.machines[0].client.Put(putCtx, string(kv.Key), string(kv.Value))
			cancel()
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// storeObjects puts as many keys as make a snapshot due by default.
func storeObjects(g *group) error {
	c := g.asCluster()
	defer c.close()
	_, err := populate(c, keyCount, func() []byte { return randomBytes(smallValueBytes) })
	return err
}

// measureCosts measures the groups side by side, so that other load on the machine affects them alike.
func measureCosts(groups []*group) ([]groupCost, error) {
	var clusters []*cluster
	for _, g := range groups {
		log.Printf("replace: compacting and restarting the %s cluster", g.name)
		if err := equalize(g); err != nil {
			return nil, fmt.Errorf("the %s cluster: %w", g.name, err)
		}
		clusters = append(clusters, g.asCluster())
	}
	time.Sleep(restAfterRestart)
	settle(clusters)

	log.Printf("replace: both clusters are idle for %s", *idleWait)
	costs := make([]groupCost, len(groups))
	err := parallel(context.Background(), len(groups), func(_ context.Context, index int) error {
		return costs[index].measureIdle(groups[index])
	})
	if err != nil {
		return nil, err
	}

	for round := range *rounds {
		for turn := range groups {
			index := (round + turn) % len(groups)
			settle(clusters)
			log.Printf("replace: start %d of %d, %s cluster", round+1, *rounds, groups[index].name)
			if err := costs[index].measureStart(groups[index]); err != nil {
				return nil, fmt.Errorf("the %s cluster: %w", groups[index].name, err)
			}
		}
	}
	return costs, nil
}

// equalize removes the differences that do not come from replacements: the history, the age of the newest snapshot, and the
// memory that a process keeps after a load.
func equalize(g *group) error {
	if err := compact(g.machines[0].client); err != nil {
		return err
	}
	if err := storeObjects(g); err != nil {
		return err
	}
	settle([]*cluster{g.asCluster()})
	return g.restartEach()
}

func (c *groupCost) measureIdle(g *group) error {
	before, beforeErr := g.total(bucketRequests)
	time.Sleep(*idleWait)
	after, afterErr := g.total(bucketRequests)
	residentKiB, residentErr := g.total(func(n node) (float64, error) { return n.proc("status", "VmRSS") })

	c.requestsPerMinute = (after - before) / idleWait.Minutes()
	c.residentMiB = residentKiB / 1024 / groupSize
	return errors.Join(beforeErr, afterErr, residentErr)
}

// measureStart times one more machine from its start until it is ready, and removes it again.
func (c *groupCost) measureStart(g *group) error {
	start := time.Now()
	m, err := g.add()
	if err != nil {
		return err
	}
	if err := g.awaitReady(m); err != nil {
		return err
	}
	c.startMs = append(c.startMs, time.Since(start).Seconds()*1e3)

	if err := g.remove(m, syscall.SIGTERM); err != nil {
		return err
	}
	return g.awaitVoters()
}

// bucketRequests counts operations, because a file store has no HTTP requests.
func bucketRequests(n node) (sum float64, failures error) {
	for _, operation := range []string{"reads", "writes", "deletes"} {
		count, err := n.metric("netsy_object_storage_" + operation + "_total")
		sum += count
		failures = errors.Join(failures, err)
	}
	return sum, failures
}

func printCosts(fresh, aged groupCost) {
	fmt.Printf("| measure | new cluster | after %d replacements | ratio | target |\n|---|---|---|---|---|\n", *replacements)
	line := func(name string, fresh, aged float64) {
		ratio := ""
		if fresh > 0 {
			ratio = number(aged / fresh)
		}
		fmt.Printf("| %s | %s | %s | %s | %g |\n", name, number(fresh), number(aged), ratio, replaceRatioMax)
	}

	line("Idle bucket requests per minute", fresh.requestsPerMinute, aged.requestsPerMinute)
	line("Resident memory per node, MiB", fresh.residentMiB, aged.residentMiB)
	line("Start of a new node until it is ready, ms", median(fresh.startMs), median(aged.startMs))
}
