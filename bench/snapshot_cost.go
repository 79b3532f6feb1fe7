package main

import (
	"errors"
	"fmt"
	"log"
	"time"
)

const (
	// The smallest database in which the changed share, and not a default threshold, makes a snapshot due.
	costKeys = (1 << 30) / objectBytes
	// A node rests this many times as long as its last snapshot took. Writes during the rest would lower the result.
	snapshotRestFactor = 9
	costStepsMax       = 100
)

// reportSnapshotCost prints what a node with default settings reads and uploads for each 1 % of its keys that is
// overwritten at random and compacted, from the end of one snapshot to the end of the next.
func reportSnapshotCost(netsy product) error {
	c, err := startCluster(netsy, oneNode)
	if err != nil {
		return err
	}
	defer c.close()
	newValue := func() []byte { return randomBytes(objectBytes) }
	client, connectErr := c.connect()
	_, loadErr := populate(c, costKeys, newValue)
	if err := errors.Join(connectErr, loadErr); err != nil {
		return err
	}
	node, secondsSeen := c.Nodes[0], 0.0
	overwriteUntilSnapshot := func() (steps int, err error) {
		settle([]*cluster{c})
		before, countErr := node.metric("netsy_snapshots_total")
		seconds, timeErr := node.metric("netsy_snapshot_creation_duration_seconds_sum")
		if err := errors.Join(countErr, timeErr); err != nil {
			return 0, err
		}
		// The time since the previous call covers at least the last snapshot.
		time.Sleep(time.Duration(snapshotRestFactor * (seconds - secondsSeen) * float64(time.Second)))
		secondsSeen = seconds
		for now := before; now == before; steps++ {
			if steps == costStepsMax {
				return steps, fmt.Errorf("no snapshot after overwriting %d %%", steps)
			}
			log.Printf("snapshot cost: overwriting, %d %% so far", steps)
			if err := errors.Join(overwriteOnePercent(client, costKeys, newValue), compact(client)); err != nil {
				return steps, err
			}
			time.Sleep(compactionPause)
			settle([]*cluster{c})
			if now, err = node.metric("netsy_snapshots_total"); err != nil {
				return steps, err
			}
		}
		return steps, nil
	}
	const uploadedBytes = "netsy_object_storage_write_bytes_sum"
	_, firstErr := overwriteUntilSnapshot()
	before, beforeErr := node.metric(uploadedBytes)
	steps, secondErr := overwriteUntilSnapshot()
	after, afterErr := node.metric(uploadedBytes)
	if err := errors.Join(firstErr, beforeErr, secondErr, afterErr); err != nil {
		return err
	}
	fmt.Printf("At 1 GiB, a snapshot follows after overwriting %d %% of the keys. For each 1 %%, snapshots read %.1f %% of the "+
		"database, and all uploads amount to %.1f %%.\n", steps, 100/float64(steps), 100*(after-before)/float64(steps*costKeys*objectBytes))
	return nil
}
