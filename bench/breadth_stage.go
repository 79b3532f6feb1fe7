package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	breadthValueBytes = 400
	// Below the default request limit, also as JSON.
	loadBytesMax = 1_000_000
)

// A stage is a cluster with a fixture's data at one size, and the state of the job that is running on it.
type stage struct {
	*cluster
	divisor int
	// For preparation and checks. It always uses gRPC.
	client *clientv3.Client
	// The keys' latest values, and those that they have superseded.
	data, oldData dataset

	job job
	// The job's size on this stage.
	size int
	ctx  context.Context
	// These use the job's protocol.
	connection grpc.ClientConnInterface
	kv         clientv3.KV
	// CPU time and peak memory of the commands that the job has run.
	commandSeconds, commandPeakMiB float64
	outcome                        outcome
}

func startStage(p product, f fixture, divisor int) (*stage, error) {
	c, err := startCluster(p, f.topology)
	if err != nil {
		return nil, err
	}
	s := &stage{cluster: c, divisor: divisor}
	s.client, err = c.connect()
	if err == nil && f.load != nil {
		err = s.withDeadline(f.load)
		awaitIdle(s.pids, writeWindow)
	}
	if err != nil {
		c.close()
		return nil, err
	}
	return s, nil
}

// withDeadline runs a step with a new s.ctx, which also ends the step's streams.
func (s *stage) withDeadline(step func(*stage) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), batchTimeout)
	defer cancel()
	s.ctx = ctx
	return errors.Join(step(s), s.check())
}

func (s *stage) run(j job) outcome {
	s.job = j
	s.size = s.sized(j.size)
	s.outcome = outcome{}
	s.outcome.err = s.withDeadline(func(*stage) (err error) {
		if s.connection, err = s.dial(); err != nil {
			return err
		}
		s.kv = clientv3.NewKVFromKVClient(etcdserverpb.NewKVClient(s.connection), s.client)
		return j.run(s)
	})
	if s.outcome.err != nil {
		log.Printf("%s: %s failed at size %d: %v", j.label(), s.name, s.size, s.outcome.err)
	}
	return s.outcome
}

// dial opens a connection with the job's protocol.
func (s *stage) dial() (grpc.ClientConnInterface, error) {
	if s.job.viaGateway {
		return s.connectToGateway(), nil
	}
	client, err := s.connect()
	if err != nil {
		return nil, err
	}
	return client.ActiveConnection(), nil
}

// sized converts a large size at scale 1 to this stage's size.
func (s *stage) sized(size int) int { return scaled(size) / s.divisor }

// keys returns the number of keys in s.data.
func (s *stage) keys() int { return len(s.data.revisions) }

// store puts random values into the first keys, and makes them s.data.
func (s *stage) store(keys, valueBytes int, options ...clientv3.OpOption) (err error) {
	s.oldData = s.data
	newValue := func() []byte { return randomBytes(valueBytes) }
	s.data, err = putValues(s.client, keys, min(keysPerLoad, loadBytesMax/valueBytes), newValue, options...)
	return err
}

// storing returns a fixture's load function.
func storing(keys, valueBytes int) func(*stage) error {
	return func(s *stage) error { return s.store(s.sized(keys), valueBytes) }
}

// expectKeys checks how many keys of s.data exist.
func (s *stage) expectKeys(kv clientv3.KV, count int, options ...clientv3.OpOption) error {
	options = append(options, clientv3.WithRange(key(s.keys())), clientv3.WithCountOnly())
	response, err := kv.Get(s.ctx, key(0), options...)
	if err != nil {
		return err
	}
	return expectCount("keys", int(response.Count), count)
}

func expectCount(what string, got, wanted int) error {
	if got != wanted {
		return fmt.Errorf("the server returned %d %s instead of %d", got, what, wanted)
	}
	return nil
}

// concurrently sends count requests from many clients, so that writes share their syncs.
func (s *stage) concurrently(count int, send func(ctx context.Context, index int) error) error {
	return parallel(s.ctx, writers, func(ctx context.Context, writer int) (err error) {
		for i := writer; i < count && err == nil; i += writers {
			err = send(ctx, i)
		}
		return err
	})
}
