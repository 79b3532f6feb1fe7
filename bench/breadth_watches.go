package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	quietKeys        = 500
	quietWatches     = 40
	quietValue       = "quiet"
	putsBesideRanges = 1000
)

func quietPrefix(index int) string { return fmt.Sprintf("/quiet/%03d/", index) }

// loadHistory writes every key twice. Then it writes each quiet key, whose event shows that its watch has caught up.
func loadHistory(s *stage) error {
	for range historyEvents / storedKeys {
		if err := s.store(s.sized(storedKeys), breadthValueBytes); err != nil {
			return err
		}
	}
	_, err := commitAll(s.client, quietKeys, keysPerLoad, func(i int) clientv3.Op { return clientv3.OpPut(quietPrefix(i), quietValue) })
	return err
}

func verifyQuiet(event *mvccpb.Event) error {
	if string(event.Kv.Value) != quietValue {
		return fmt.Errorf("the event for %s has the wrong value", event.Kv.Key)
	}
	return nil
}

// measureReplay measures watches on one stream, until they have received count events together.
func (s *stage) measureReplay(requests []*watchRequest, count int, verify func(*mvccpb.Event) error) error {
	return s.measureOnce(0, func() error {
		stream, err := openWatches(s.ctx, s.connection, requests...)
		if err != nil {
			return err
		}
		return stream.receive(count, verify)
	})
}

func resumeKeys(count int) func(*stage) error {
	return func(s *stage) error {
		var requests []*watchRequest
		for i := range count {
			requests = append(requests, &watchRequest{Key: []byte(quietPrefix(i)), StartRevision: 1})
		}
		return s.measureReplay(requests, count, verifyQuiet)
	}
}

// resumeInTurn spreads the watches over a second, whether or not the earlier ones have caught up.
func resumeInTurn(s *stage) error {
	revision := slices.Min(s.data.revisions)
	resume := func(ctx context.Context, i int) error {
		time.Sleep(time.Duration(i) * time.Second / quietWatches)
		prefix := quietPrefix(i)
		request := &watchRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)), StartRevision: revision}
		stream, err := openWatches(ctx, s.connection, request)
		if err != nil {
			return err
		}
		return stream.receive(1, verifyQuiet)
	}
	return s.measureOnce(0, func() error { return parallel(s.ctx, quietWatches, resume) })
}

// replayHistory divides the keys among the watches.
func replayHistory(watches int, withPrevious bool) func(*stage) error {
	return func(s *stage) error {
		count := min(watches, s.keys())
		var requests []*watchRequest
		for i := range count {
			request := watchKeys(i*s.keys()/count, (i+1)*s.keys()/count, 1)
			request.PrevKv = withPrevious
			requests = append(requests, request)
		}
		return s.measureReplay(requests, len(s.oldData.revisions)+s.keys(), func(event *mvccpb.Event) error {
			if withPrevious && event.Kv.Version > 1 {
				return cmp.Or(s.verifyPut(event), s.verifyVersion(event.PrevKv))
			}
			return s.verifyPut(event)
		})
	}
}

// watchEachKey returns one single-key request for each key.
func (s *stage) watchEachKey(revision int64) (requests []*watchRequest) {
	for i := range s.keys() {
		requests = append(requests, &watchRequest{Key: []byte(key(i)), StartRevision: revision})
	}
	return requests
}

func resumeEveryKey(s *stage) error {
	return s.measureReplay(s.watchEachKey(1), s.keys(), s.verifyPut)
}

// churnWatches creates all watches before it cancels the first.
func churnWatches(s *stage) error {
	requests := s.watchEachKey(0)
	return s.measureOnce(0, func() error {
		stream, err := s.createWatches(requests)
		if err != nil {
			return err
		}
		stream.sendAll(len(requests), func(i int) *etcdserverpb.WatchRequest {
			cancel := &etcdserverpb.WatchCancelRequest{WatchId: requests[i].WatchId}
			return &etcdserverpb.WatchRequest{RequestUnion: &etcdserverpb.WatchRequest_CancelRequest{CancelRequest: cancel}}
		})
		return stream.awaitResponses(len(requests), (*etcdserverpb.WatchResponse).GetCanceled)
	})
}

// createWatches returns once all watches exist. None may have events to replay.
func (s *stage) createWatches(requests []*watchRequest) (*watchStream, error) {
	stream, err := openWatches(s.ctx, s.connection, requests...)
	if err != nil {
		return nil, err
	}
	return stream, stream.awaitCreated()
}

// putBesideRanges puts a key that only the widest of many nested ranges contains.
func putBesideRanges(s *stage) error {
	first := s.keys()
	var requests []*watchRequest
	for i := range s.size {
		requests = append(requests, watchKeys(first, first+i+1, 0))
	}
	stream, err := s.createWatches(requests)
	if err != nil {
		return err
	}
	puts := scaled(putsBesideRanges)
	return s.measureOnce(writeWindow, func() error {
		err := s.concurrently(puts, func(ctx context.Context, _ int) error {
			_, err := s.kv.Put(ctx, key(first+s.size-1), quietValue)
			return err
		})
		if err != nil {
			return err
		}
		return stream.receive(puts, verifyQuiet)
	})
}

// watchOnOwnConnections opens count streams that watch the first keys from now on.
func (s *stage) watchOnOwnConnections(count, keys int, withPrevious bool) (streams []*watchStream, err error) {
	for range count {
		connection, err := s.dial()
		if err != nil {
			return nil, err
		}
		request := watchKeys(0, keys, 0)
		request.PrevKv = withPrevious
		stream, err := openWatches(s.ctx, connection, request)
		if err != nil {
			return nil, err
		}
		streams = append(streams, stream)
	}
	return streams, nil
}

// receiveInTurn reads count events from one stream after another.
func receiveInTurn(streams []*watchStream, count int, verify func(*mvccpb.Event) error) error {
	for _, stream := range streams {
		if err := stream.receive(count, verify); err != nil {
			return err
		}
	}
	return nil
}
