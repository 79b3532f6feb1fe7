package main

import (
	"context"
	"errors"
	"fmt"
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

// besideNeighbour measures a quiet client's compare-and-puts while a neighbour loads the same follower. With valueBytes,
// the store first gets keyCount values of that size.
func besideNeighbour(clients, valueBytes int, send noise) func(*cluster) (workload, error) {
	return func(c *cluster) (workload, error) {
		if valueBytes > 0 {
			if _, err := populate(c, keyCount, func() []byte { return randomBytes(valueBytes) }); err != nil {
				return workload{}, err
			}
		}
		if err := c.useOnlyFollower(); err != nil {
			return workload{}, err
		}
		// The last one is the quiet client's.
		var connections []*grpc.ClientConn
		for range (clients-1)/streamsPerConnection + 2 {
			client, err := c.connect()
			if err != nil {
				return workload{}, err
			}
			connections = append(connections, client.ActiveConnection())
		}
		quiet := workload{rate: quietRate}
		for i := range quietRate {
			quiet.clients = append(quiet.clients, quietWriter(connections[len(connections)-1], i))
		}
		return workload{takeSample: func() (sample, error) {
			defer debug.SetMemoryLimit(debug.SetMemoryLimit(noiseMemoryBytes))
			ctx, cancel := context.WithCancel(context.Background())
			defer cancel()
			var completed atomic.Int64
			start, ended := time.Now(), make(chan error, 1)
			go func() {
				ended <- parallel(ctx, clients, func(ctx context.Context, client int) error {
					for ctx.Err() == nil {
						if err := send(ctx, connections[client/streamsPerConnection], client); err == nil {
							completed.Add(1)
						} else if !isOverload(err) {
							return err
						}
					}
					return nil
				})
			}()
			s, err := takeSample(c, quiet, sampleDuration())
			s.NeighbourPerSecond = float64(completed.Load()) / time.Since(start).Seconds()
			cancel()
			if noiseErr := <-ended; !errors.Is(noiseErr, context.Canceled) {
				err = errors.Join(err, noiseErr)
			}
			return s, err
		}}, nil
	}
}

// isOverload reports whether the server refused a request or timed out.
func isOverload(err error) bool {
	return slices.Contains([]codes.Code{codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded}, status.Code(err))
}

// quietWriter repeats a write that meets an overload, so the failure counts as latency.
func quietWriter(connection *grpc.ClientConn, client int) request {
	kv, name := etcdserverpb.NewKVClient(connection), fmt.Appendf(nil, "/registry/leases/%d", client)
	var revision int64
	return func(ctx context.Context) error {
		for isRetry := false; ; isRetry = true {
			response, err := kv.Txn(ctx, &etcdserverpb.TxnRequest{
				Compare: []*etcdserverpb.Compare{{Key: name, Target: etcdserverpb.Compare_MOD,
					TargetUnion: &etcdserverpb.Compare_ModRevision{ModRevision: revision}}},
				Success: []*etcdserverpb.RequestOp{{Request: &etcdserverpb.RequestOp_RequestPut{
					RequestPut: &etcdserverpb.PutRequest{Key: name, Value: randomBytes(smallValueBytes)}}}},
				Failure: []*etcdserverpb.RequestOp{{Request: &etcdserverpb.RequestOp_RequestRange{
					RequestRange: &etcdserverpb.RangeRequest{Key: name}}}},
			})
			if err != nil {
				if isOverload(err) && ctx.Err() == nil {
					continue
				}
				return err
			}
			if response.Succeeded {
				revision = response.Header.Revision
				return nil
			}
			// An attempt that timed out has taken effect.
			if kvs := response.Responses[0].GetResponseRange().Kvs; isRetry && len(kvs) == 1 {
				revision = kvs[0].ModRevision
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
