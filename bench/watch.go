package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
)

const (
	watchers   = 1000
	watchedKey = "/registry/watched"
)

// A delivery is the event that every watcher of one stream has received, or the error that ended the stream.
type delivery struct {
	kv  *mvccpb.KeyValue
	err error
}

// fanOut puts one key, and counts the put as done when every watcher has its event. A server therefore cannot save
// work by falling behind and sending several events at once.
func fanOut(streams int) func(*cluster) (workload, error) {
	return func(c *cluster) (workload, error) {
		writer, writerErr := c.connect()
		connections, connectErr := c.connectToEach()
		if err := errors.Join(writerErr, connectErr); err != nil {
			return workload{}, err
		}
		ctx, cancel := context.WithCancel(context.Background())
		c.onClose(cancel)
		deliveries := make(chan delivery, streams)
		for i := range streams {
			count := (watchers + i) / streams
			stream, err := etcdserverpb.NewWatchClient(connections[i%len(connections)]).Watch(ctx)
			if err == nil {
				err = withinDrainTimeout(cancel, func() error { return createWatchers(stream, count) })
			}
			if err != nil {
				return workload{}, fmt.Errorf("open watch stream %d: %w", i, err)
			}
			go forwardEvents(ctx, stream, count, deliveries)
		}
		put := func(ctx context.Context) error {
			value := randomBytes(smallValueBytes)
			response, err := writer.Put(ctx, watchedKey, string(value))
			if err != nil {
				return err
			}
			return awaitEvents(ctx, deliveries, streams, response.Header.Revision, value)
		}
		return workload{clients: []request{put}}, nil
	}
}

// fanOutAfterBurst measures while the servers do the background work that a burst of writes has left.
func fanOutAfterBurst(c *cluster) (workload, error) {
	burst, err := compareAndPuts(0)(c)
	if err != nil {
		return workload{}, err
	}
	watched, err := fanOut(watchers)(c)
	return workload{takeSample: func() (sample, error) {
		if _, err := burst.run(sampleDuration()); err != nil {
			return sample{}, err
		}
		s, _, err := sampleLoad(c, watched, sampleDuration())
		return s, err
	}}, err
}

func createWatchers(stream etcdserverpb.Watch_WatchClient, count int) error {
	create := &etcdserverpb.WatchRequest_CreateRequest{CreateRequest: &etcdserverpb.WatchCreateRequest{Key: []byte(watchedKey)}}
	for range count {
		if err := stream.Send(&etcdserverpb.WatchRequest{RequestUnion: create}); err != nil {
			return err
		}
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if !response.Created || response.Canceled {
			return fmt.Errorf("the server created no watch: %v", response)
		}
	}
	return nil
}

// watchRange opens a stream with one watch.
func watchRange(ctx context.Context, connection grpc.ClientConnInterface, create *etcdserverpb.WatchCreateRequest) (etcdserverpb.Watch_WatchClient, error) {
	stream, err := etcdserverpb.NewWatchClient(connection).Watch(ctx, grpc.MaxCallRecvMsgSize(1<<30))
	if err != nil {
		return nil, err
	}
	// After io.EOF, Recv returns the stream's error.
	err = stream.Send(&etcdserverpb.WatchRequest{RequestUnion: &etcdserverpb.WatchRequest_CreateRequest{CreateRequest: create}})
	if err != nil && err != io.EOF {
		return nil, err
	}
	response, err := stream.Recv()
	if err == nil && (!response.Created || response.Canceled) {
		err = fmt.Errorf("the server created no watch: %v", response)
	}
	return stream, err
}

// forwardEvents sends one delivery per put, until the stream fails or ctx ends.
func forwardEvents(ctx context.Context, stream etcdserverpb.Watch_WatchClient, count int, deliveries chan<- delivery) {
	for err := error(nil); err == nil; {
		var kv *mvccpb.KeyValue
		kv, err = receiveEvent(stream, count)
		select {
		case deliveries <- delivery{kv, err}:
		case <-ctx.Done():
			return
		}
	}
}

// receiveEvent returns the next event, once each of the stream's watchers has received it exactly once.
func receiveEvent(stream etcdserverpb.Watch_WatchClient, count int) (kv *mvccpb.KeyValue, err error) {
	for seen := make(map[int64]bool, count); len(seen) < count; {
		response, err := stream.Recv()
		if err != nil {
			return nil, err
		}
		if response.Canceled {
			return nil, fmt.Errorf("the server canceled watch %d: %s", response.WatchId, response.CancelReason)
		}
		for _, event := range response.Events {
			if seen[response.WatchId] || kv != nil && (event.Kv.ModRevision != kv.ModRevision || !bytes.Equal(event.Kv.Value, kv.Value)) {
				return nil, fmt.Errorf("watch %d received an unexpected event at revision %d", response.WatchId, event.Kv.ModRevision)
			}
			seen[response.WatchId], kv = true, event.Kv
		}
	}
	return kv, nil
}

func awaitEvents(ctx context.Context, deliveries <-chan delivery, streams int, revision int64, value []byte) error {
	for received := range streams {
		select {
		case d := <-deliveries:
			if d.err != nil {
				return d.err
			}
			if d.kv.ModRevision != revision || !bytes.Equal(d.kv.Value, value) {
				return fmt.Errorf("the put at revision %d produced a wrong event at revision %d", revision, d.kv.ModRevision)
			}
		case <-ctx.Done():
			return fmt.Errorf("only %d of %d streams delivered revision %d: %w", received, streams, revision, ctx.Err())
		}
	}
	return nil
}
