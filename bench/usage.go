package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	usagePutRate    = 500
	usagePutClients = 50
)

// reportUsage times `netsy usage` on -keys small values, and compares the latency of puts with and without it.
func reportUsage(netsy product) error {
	c, err := startCluster(netsy, oneNode)
	if err != nil {
		return err
	}
	defer c.close()
	put := func(ctx context.Context, kv clientv3.KV, _ dataset, _ int) error {
		_, err := kv.Put(ctx, key(rand.N(*keyTotal)), string(randomBytes(smallValueBytes)))
		return err
	}
	load, err := kvWorkload(c, *keyTotal, smallValueBytes, usagePutClients, usagePutRate, put)
	if err != nil {
		return err
	}
	var durations, alone, beside []float64
	for range *rounds {
		settle([]*cluster{c})
		quiet, err := takeSample(c, load, sampleDuration())
		if err != nil {
			return err
		}
		busy, scans, err := sampleBesideUsage(c, load)
		if err != nil {
			return err
		}
		durations, alone, beside = append(durations, scans...), append(alone, quiet.P99Ms), append(beside, busy.P99Ms)
	}
	fmt.Printf("| measure | %d keys |\n|---|---|\n| `netsy usage`, s | %s |\n", *keyTotal, number(median(durations)))
	fmt.Printf("| Puts without it, p99 ms | %s |\n| Puts beside it, p99 ms | %s |\n", number(median(alone)), number(median(beside)))
	return nil
}

// sampleBesideUsage repeats the command for as long as the load runs, and also returns the seconds of each repetition.
func sampleBesideUsage(c *cluster, load workload) (s sample, durations []float64, err error) {
	loaded := make(chan error, 1)
	go func() {
		var err error
		s, err = takeSample(c, load, sampleDuration())
		loaded <- err
	}()
	for err == nil && len(loaded) == 0 {
		start := time.Now()
		// The last one ends on an idle node, where it is not throttled.
		if err = runUsage(c); len(loaded) == 0 {
			durations = append(durations, time.Since(start).Seconds())
		}
	}
	if err = errors.Join(err, <-loaded); err == nil && len(durations) == 0 {
		err = errors.New("netsy usage took longer than the load: raise -seconds")
	}
	return s, durations, err
}

func runUsage(c *cluster) error {
	command := exec.Command(c.program, "usage", "--json", "--endpoints", c.urls[0])
	command.Stderr = os.Stderr
	output, err := command.Output()
	var usage struct{ Total struct{ Keys int } }
	if err = errors.Join(err, json.Unmarshal(output, &usage)); err == nil && usage.Total.Keys != *keyTotal {
		return fmt.Errorf("netsy usage counted %d keys instead of %d", usage.Total.Keys, *keyTotal)
	}
	return err
}
