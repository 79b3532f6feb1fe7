package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	cutoverLeaseSeconds = 60
	// As in etcd's client.
	renewalInterval = cutoverLeaseSeconds * time.Second / 3
)

// A cutoverLoad puts small values at -rate, and renews the leases with the IDs 1 to -leases in turn.
type cutoverLoad struct{ puts, renewals atomic.Int64 }

// reportCutover migrates under load from an etcd to an empty netsy, which the caller has started.
func reportCutover(netsy product) error {
	if *fromURL == "" || *writeRate < 1 || *leaseTotal < 1 {
		return errors.New("-cutover needs -from, and a -rate and -leases of at least 1")
	}
	migrate := func(args ...string) error {
		command := exec.Command(netsy.program, slices.Concat([]string{"migrate"}, args, []string{"--endpoints", *cutoverURL})...)
		command.Stdout, command.Stderr = os.Stderr, os.Stderr
		return command.Run()
	}
	wait := func() error { time.Sleep(sampleDuration()); return nil }
	var c cluster
	defer c.close()
	source, sourceErr := c.connectTo(*fromURL)
	target, targetErr := c.connectTo(*cutoverURL)
	if err := errors.Join(sourceErr, targetErr); err != nil {
		return err
	}
	if err := grantLeasesWithKeys(source); err != nil {
		return fmt.Errorf("grant the leases: %w", err)
	}
	before, err := currentRevision(source)
	if err != nil {
		return err
	}
	var load cutoverLoad
	for _, phase := range []struct {
		name   string
		client *clientv3.Client
		action func() error
	}{
		{"on etcd", source, wait},
		{"on etcd, during the copy", source, func() error { return migrate("follow", "--from", *fromURL) }},
		{"on netsy, following", target, wait},
		{"on netsy, across the cutover", target, func() error { return errors.Join(migrate("cutover", "--yes"), wait()) }},
	} {
		start := time.Now()
		latencies, err := load.during(phase.client, phase.action)
		if err != nil {
			return fmt.Errorf("%s: %w", phase.name, err)
		}
		fmt.Printf("%s: %d writes in %.1f s, p50 %.1f ms, p99 %.1f ms, slowest %.1f ms\n", phase.name, len(latencies),
			time.Since(start).Seconds(), percentileMs(latencies, 50), percentileMs(latencies, 99), percentileMs(latencies, 100))
	}
	after, err := currentRevision(target)
	if err == nil && after-before != load.puts.Load() {
		return fmt.Errorf("%d writes made %d revisions: one was lost or repeated, or a lease expired", load.puts.Load(), after-before)
	}
	return err
}

func currentRevision(kv clientv3.KV) (int64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()
	response, err := kv.Get(ctx, key(0))
	if err != nil {
		return 0, err
	}
	return response.Header.Revision, nil
}

func grantLeasesWithKeys(client *clientv3.Client) error {
	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()
	leases := etcdserverpb.NewLeaseClient(client.ActiveConnection())
	return parallel(ctx, writers, func(ctx context.Context, writer int) (err error) {
		for id := writer + 1; id <= *leaseTotal && err == nil; id += writers {
			if _, err = leases.LeaseGrant(ctx, &etcdserverpb.LeaseGrantRequest{ID: int64(id), TTL: cutoverLeaseSeconds}); err == nil {
				_, err = client.Put(ctx, fmt.Sprint("/leased/", id), "held", clientv3.WithLease(clientv3.LeaseID(id)))
			}
		}
		return err
	})
}

// during returns the latency of every write that was due while the action ran. It leaves no stream open, because the
// cutover would count one on etcd as another client.
func (l *cutoverLoad) during(client *clientv3.Client, action func() error) (latencies []time.Duration, err error) {
	streams, closeStreams := context.WithCancel(context.Background())
	defer closeStreams()
	var renewers []request
	for range leaseClients {
		stream, err := etcdserverpb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(streams)
		if err != nil {
			return nil, err
		}
		renewers = append(renewers, func(context.Context) error {
			return withinDrainTimeout(closeStreams, func() error { return l.renew(stream) })
		})
	}
	putters := slices.Repeat([]request{func(ctx context.Context) error { return l.put(ctx, client) }}, writers)
	s := schedule{start: time.Now()}
	err = parallel(context.Background(), 3, func(ctx context.Context, task int) (err error) {
		switch task {
		case 0:
			latencies, err = s.run(ctx, putters, time.Second/time.Duration(*writeRate))
		case 1:
			_, err = s.run(ctx, renewers, renewalInterval/time.Duration(*leaseTotal))
		default:
			err = action()
			s.end.Store(new(time.Now()))
		}
		return err
	})
	return latencies, err
}

func (l *cutoverLoad) put(ctx context.Context, kv clientv3.KV) error {
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	_, err := kv.Put(ctx, fmt.Sprint("/written/", l.puts.Add(1)%keyCount), string(randomBytes(smallValueBytes)))
	return err
}

func (l *cutoverLoad) renew(stream etcdserverpb.Lease_LeaseKeepAliveClient) error {
	id := (l.renewals.Add(1)-1)%int64(*leaseTotal) + 1
	if err := stream.Send(&etcdserverpb.LeaseKeepAliveRequest{ID: id}); err != nil {
		return err
	}
	response, err := stream.Recv()
	if err == nil && (response.ID != id || response.TTL != cutoverLeaseSeconds) {
		return fmt.Errorf("a keep-alive of lease %x returned lease %x with TTL %d", id, response.ID, response.TTL)
	}
	return err
}

// A schedule paces requests like a workload's rate, but its end is not known in advance.
type schedule struct {
	start time.Time
	end   atomic.Pointer[time.Time]
}

// run sends one request per interval, and returns the latencies from the times at which they were due.
func (s *schedule) run(ctx context.Context, clients []request, interval time.Duration) ([]time.Duration, error) {
	times := make(chan time.Time)
	go func() {
		defer close(times)
		for due := s.start; s.end.Load() == nil || !due.After(*s.end.Load()); due = due.Add(interval) {
			time.Sleep(time.Until(due))
			select {
			case times <- due:
			case <-ctx.Done():
				return
			}
		}
	}()
	latencies := make([][]time.Duration, len(clients))
	err := parallel(ctx, len(clients), func(ctx context.Context, client int) error {
		for due := range times {
			if err := errors.Join(ctx.Err(), clients[client](ctx)); err != nil {
				return err
			}
			latencies[client] = append(latencies[client], time.Since(due))
		}
		return nil
	})
	return slices.Concat(latencies...), err
}
