package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"os"
	"os/exec"
	"runtime/debug"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	quietRate            = 40
	streamsPerConnection = 100
	// 32 lists of 40 MB do not fit in the usual limit.
	noiseMemoryBytes = 3 << 30
)

// A noise is one request of the neighbour's client with this index.
type noise func(ctx context.Context, connection *grpc.ClientConn, client int) error

// The neighbours by name, each with its number of concurrent requests.
var neighbours = map[string]struct {
	clients int
	send    noise
}{
	"lists":      {32, listAll},
	"watches":    {2000, watchHistory},
	"puts":       {4000, floodPuts(700)},
	"large-puts": {64, floodPuts(1_000_000)},
}

// besideNeighbour measures a quiet client's compare-and-puts while a neighbour loads the same follower. With valueBytes,
// the store first gets keyCount values of that size.
func besideNeighbour(name string, valueBytes int) func(*cluster) (workload, error) {
	return func(c *cluster) (workload, error) {
		if valueBytes > 0 {
			if _, err := populate(c, keyCount, func() []byte { return randomBytes(valueBytes) }); err != nil {
				return workload{}, err
			}
		}
		if err := c.useOnlyFollower(); err != nil {
			return workload{}, err
		}
		client, err := c.connect()
		if err != nil {
			return workload{}, err
		}
		quiet := workload{rate: quietRate}
		for i := range quietRate {
			quiet.clients = append(quiet.clients, quietWriter(client.ActiveConnection(), i))
		}
		return workload{takeSample: func() (sample, error) { return sampleBeside(c, quiet, name) }}, nil
	}
}

// sampleBeside runs the neighbour in its own process. Otherwise the quiet client would wait for its goroutines and its
// garbage collection.
func sampleBeside(c *cluster, quiet workload, name string) (sample, error) {
	command := exec.Command("/proc/self/exe", "-neighbour", name, "-from", c.urls[0])
	command.Stderr = os.Stderr
	input, inputErr := command.StdinPipe()
	output, outputErr := command.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, command.Start()); err != nil {
		return sample{}, err
	}
	quiet.helpers = []int{command.Process.Pid}
	var s sample
	_, err := fmt.Fscanln(output, new(string))
	if err == nil {
		s, err = takeSample(c, quiet, sampleDuration())
	}
	if c.server == "etcd" && (errors.Is(err, context.DeadlineExceeded) || isOverload(err)) {
		log.Printf("warning: etcd did not respond within %s, which counts as its p99", drainTimeout)
		s, err = sample{P99Ms: float64(drainTimeout.Milliseconds())}, nil
	}
	input.Close()
	_, rateErr := fmt.Fscanln(output, &s.NeighbourPerSecond)
	return s, errors.Join(err, rateErr, command.Wait())
}

// runNeighbour prints a line when it starts, and its rate of successful requests when its standard input ends.
func runNeighbour(product) error {
	neighbour, isKnown := neighbours[*noiseName]
	if !isKnown || *fromURL == "" {
		return fmt.Errorf("-neighbour is %q: choose from %v, and give -from", *noiseName, slices.Sorted(maps.Keys(neighbours)))
	}
	debug.SetGCPercent(200)
	debug.SetMemoryLimit(noiseMemoryBytes)
	server := cluster{urls: slices.Repeat([]string{*fromURL}, (neighbour.clients-1)/streamsPerConnection+1)}
	connections, err := server.connectToEach()
	if err != nil {
		return err
	}
	var completed atomic.Int64
	start, ended := time.Now(), make(chan error, 2)
	fmt.Println("started")
	go func() {
		_, err := io.Copy(io.Discard, os.Stdin)
		ended <- err
	}()
	go func() {
		ended <- parallel(context.Background(), neighbour.clients, func(ctx context.Context, client int) error {
			for {
				if err := neighbour.send(ctx, connections[client/streamsPerConnection], client); err == nil {
					completed.Add(1)
				} else if !isOverload(err) {
					return err
				}
			}
		})
	}()
	err = <-ended
	fmt.Println(float64(completed.Load()) / time.Since(start).Seconds())
	return err
}

// isOverload reports whether the server refused a request or timed out.
func isOverload(err error) bool {
	return slices.Contains([]codes.Code{codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded}, status.Code(err))
}

// quietWriter repeats a write that meets an overload, so the failure counts as latency.
func quietWriter(connection *grpc.ClientConn, client int) request {
	kv, name := etcdserverpb.NewKVClient(connection), fmt.Appendf(nil, "/registry/leases/%d", client)
	var revision int64
	// It outlasts a turn that ended without a response.
	var isRetry bool
	return func(ctx context.Context) error {
		for {
			response, err := kv.Txn(ctx, &etcdserverpb.TxnRequest{
				Compare: []*etcdserverpb.Compare{{Key: name, Target: etcdserverpb.Compare_MOD,
					TargetUnion: &etcdserverpb.Compare_ModRevision{ModRevision: revision}}},
				Success: []*etcdserverpb.RequestOp{{Request: &etcdserverpb.RequestOp_RequestPut{
					RequestPut: &etcdserverpb.PutRequest{Key: name, Value: randomBytes(smallValueBytes)}}}},
				Failure: []*etcdserverpb.RequestOp{{Request: &etcdserverpb.RequestOp_RequestRange{
					RequestRange: &etcdserverpb.RangeRequest{Key: name}}}},
			})
			if err != nil {
				isRetry = true
				if isOverload(err) && ctx.Err() == nil {
					continue
				}
				return err
			}
			if response.Succeeded {
				revision, isRetry = response.Header.Revision, false
				return nil
			}
			// An attempt that timed out has taken effect.
			if kvs := response.Responses[0].GetResponseRange().Kvs; isRetry && len(kvs) == 1 {
				revision, isRetry = kvs[0].ModRevision, false
				return nil
			}
			return fmt.Errorf("%s is not at revision %d", name, revision)
		}
	}
}

func floodPuts(valueBytes int) noise {
	value := randomBytes(valueBytes)
	return func(ctx context.Context, connection *grpc.ClientConn, client int) error {
		_, err := etcdserverpb.NewKVClient(connection).Put(ctx, &etcdserverpb.PutRequest{Key: []byte(key(client)), Value: value})
		return err
	}
}

func listAll(ctx context.Context, connection *grpc.ClientConn, _ int) error {
	all := &etcdserverpb.RangeRequest{Key: []byte(key(0)), RangeEnd: []byte(key(keyCount))}
	response, err := etcdserverpb.NewKVClient(connection).Range(ctx, all, grpc.MaxCallRecvMsgSize(1<<30))
	if err == nil && len(response.Kvs) != keyCount {
		return fmt.Errorf("a list returned %d keys instead of %d", len(response.Kvs), keyCount)
	}
	return err
}

// watchHistory watches from the first revision until it has caught up.
func watchHistory(ctx context.Context, connection *grpc.ClientConn, _ int) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := watchRange(ctx, connection, &etcdserverpb.WatchCreateRequest{
		Key: []byte(key(0)), RangeEnd: []byte(key(keyCount)), StartRevision: 1})
	for events := 0; err == nil && events < keyCount; {
		var response *etcdserverpb.WatchResponse
		if response, err = stream.Recv(); err == nil {
			if response.Canceled {
				return fmt.Errorf("the server canceled a watch: %s", response.CancelReason)
			}
			events += len(response.Events)
		}
	}
	return err
}
