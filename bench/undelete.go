package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	planObjects       = 10_000
	planWaitTargetMs  = 500
	planWriterPause   = 5 * time.Millisecond
	planObjectsPrefix = "/registry/objects/"
)

// reportUndelete measures the longest write of other clients while `netsy undelete` brings back planObjects keys.
func reportUndelete(netsy product) error {
	c, err := startCluster(netsy, threePlainNodes)
	if err != nil {
		return err
	}
	defer c.close()
	_, fillErr := populate(c, planObjects, func() []byte { return randomBytes(objectBytes) })
	client, connectErr := c.connect()
	if err := errors.Join(fillErr, connectErr); err != nil {
		return err
	}
	var writers []request
	connections, err := c.connectToEach()
	for i, connection := range connections {
		writers = append(writers, quietWriter(connection, i))
	}
	// The plan is forwarded, as are that follower's other writes.
	if err := errors.Join(err, c.useOnlyFollower()); err != nil {
		return err
	}
	var waits, durations []float64
	for range *rounds {
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		deleted, err := client.Delete(ctx, planObjectsPrefix, clientv3.WithPrefix())
		if cancel(); err != nil {
			return err
		}
		settle([]*cluster{c})
		start := time.Now()
		wait, err := longestWrite(writers, func() error { return undelete(c, deleted.Header.Revision) })
		if err != nil {
			return err
		}
		waits, durations = append(waits, wait.Seconds()*1e3), append(durations, time.Since(start).Seconds())
	}
	fmt.Printf("| measure | median | worst | target |\n|---|---|---|---|\n")
	fmt.Printf("| Longest write beside a plan of 10,000 objects, ms | %s | %s | %d |\n",
		number(median(waits)), number(slices.Max(waits)), planWaitTargetMs)
	fmt.Printf("| The whole `netsy undelete`, s | %s | %s | |\n", number(median(durations)), number(slices.Max(durations)))
	return nil
}

// longestWrite repeats each writer's request until `during` has returned.
func longestWrite(writers []request, during func() error) (time.Duration, error) {
	longest, ended := make([]time.Duration, len(writers)), make(chan error, 1)
	go func() { ended <- during() }()
	err := parallel(context.Background(), len(writers), func(ctx context.Context, writer int) error {
		for ; len(ended) == 0; time.Sleep(planWriterPause) {
			start := time.Now()
			ctx, cancel := context.WithTimeout(ctx, drainTimeout)
			err := writers[writer](ctx)
			if cancel(); err != nil {
				return err
			}
			longest[writer] = max(longest[writer], time.Since(start))
		}
		return nil
	})
	return slices.Max(longest), errors.Join(err, <-ended)
}

func undelete(c *cluster, deletion int64) error {
	output, err := exec.Command(c.program, "undelete", "--yes", "--prefix", planObjectsPrefix, fmt.Sprint("--to=", deletion-1),
		"--bucket", c.Storage.Path, "--endpoints", c.urls[0]).CombinedOutput()
	if text := string(output); err != nil || !strings.Contains(text, fmt.Sprintf("Undeleted %d keys.", planObjects)) {
		return errors.Join(fmt.Errorf("netsy undelete ended with %q", text[max(0, len(text)-500):]), err)
	}
	return nil
}
