package main

import (
	"fmt"
	"strconv"
	"strings"
)

const (
	bucketClients    = 1000
	bucketDelayMsMax = 500
)

// reportBucketCommits prints, for each of -bucket-ms, how many store round trips a put takes with quorum 0.
func reportBucketCommits(netsy product) error {
	var delays []int
	for word := range strings.SplitSeq(*bucketMs, ",") {
		delay, err := strconv.Atoi(word)
		if err != nil || delay < 1 || delay > bucketDelayMsMax {
			return fmt.Errorf("-bucket-ms has %q: give whole numbers from 1 to %d, separated by commas", word, bucketDelayMsMax)
		}
		delays = append(delays, delay)
	}
	text := "| delay | clients | p50, in store round trips | requests/s |\n|---|---|---|---|\n"
	for _, delay := range delays {
		for _, clients := range []int{1, bucketClients} {
			roundTrips, perSecond, err := measureBucketCommits(netsy, delay, clients)
			if err != nil {
				return fmt.Errorf("%d ms, %d clients: %w", delay, clients, err)
			}
			text += fmt.Sprintf("| %d ms | %d | %s | %s |\n", delay, clients, number(roundTrips), number(perSecond))
		}
	}
	fmt.Print(text)
	return nil
}

// measureBucketCommits returns the medians of the rounds.
func measureBucketCommits(netsy product, delayMs, clients int) (roundTrips, perSecond float64, err error) {
	slowBucket := topology{nodes: 1, settings: map[string]any{"replication.quorum": 0, "replication.copies_min": 2},
		environment: []string{fmt.Sprintf("NETSY_TEST_STORE_LATENCY=%dms", delayMs)}}
	name := fmt.Sprintf("%d ms, %d clients", delayMs, clients)
	samples, err := runRow(row{name: name, topology: slowBucket, prepare: puts(clients)}, []product{netsy})
	if err != nil {
		return 0, 0, err
	}
	var latencies, rates []float64
	for _, s := range samples[netsy.name] {
		if s.P50Ms < float64(delayMs) {
			return 0, 0, fmt.Errorf("puts took %.1f ms, so they did not wait for the bucket: check -config", s.P50Ms)
		}
		latencies, rates = append(latencies, s.P50Ms), append(rates, s.PerSecond)
	}
	return median(latencies) / float64(delayMs), median(rates), nil
}
