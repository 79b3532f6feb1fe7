package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"slices"
	"time"
)

const (
	serialClients  = 256
	sectionsLogged = 6
)

// sections is the CPU time, in seconds and by name, of the parts of a server that can each use only one core.
type sections map[string]float64

// A profiler measures a node's sections during load, which runs for about that length.
type profiler func(c *cluster, n node, length time.Duration, load func() error) (sections, error)

// onOneConnection sends concurrent requests on one connection to the leader, and samples the leader's busiest section.
func onOneConnection(valueBytes int, send operation) func(*cluster) (workload, error) {
	return func(c *cluster) (workload, error) {
		if err := c.useOnlyLeader(); err != nil {
			return workload{}, err
		}
		leader := c.Nodes[slices.IndexFunc(c.Nodes, func(n node) bool { return n.URL == c.urls[0] })]
		connection, err := c.connect()
		if err != nil {
			return workload{}, err
		}
		data, err := putValues(connection, keyCount, keysPerLoad, func() []byte { return randomBytes(valueBytes) })
		var w workload
		for client := range serialClients {
			w.clients = append(w.clients, func(ctx context.Context) error { return send(ctx, connection, data, client) })
		}
		return workload{takeSample: func() (sample, error) {
			s, err := sampleSections(c, leader, w)
			ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
			defer cancel()
			status, statusErr := connection.Status(ctx, leader.URL)
			if statusErr == nil && status.Leader != status.Header.MemberId {
				statusErr = fmt.Errorf("%s is no longer the leader: run the row again", leader.Name)
			}
			return s, errors.Join(err, statusErr)
		}}, err
	}
}

func sampleSections(c *cluster, leader node, w workload) (sample, error) {
	if _, err := w.run(warmUp); err != nil {
		return sample{}, err
	}
	var profile profiler = netsySections
	if c.server == "etcd" {
		profile = etcdSections
	}
	var s sample
	var requests float64
	used, err := profile(c, leader, sampleDuration(), func() (err error) {
		s, requests, err = sampleLoad(c, w, sampleDuration())
		return err
	})
	if err != nil {
		return sample{}, err
	}
	names := slices.SortedFunc(maps.Keys(used), func(a, b string) int { return cmp.Compare(used[b], used[a]) })
	for _, name := range names[:min(len(names), sectionsLogged)] {
		log.Printf("  %7.1f µs/request  %s", 1e6*used[name]/requests, name)
	}
	s.SerialMicros = 1e6 * used[names[0]] / requests
	return s, nil
}

// together runs a recorder beside the load, and waits for both.
func together(record, load func() error) error {
	recorded := make(chan error)
	go func() { recorded <- record() }()
	return errors.Join(load(), <-recorded)
}
