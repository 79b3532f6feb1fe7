package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
)

type watchRequest = etcdserverpb.WatchCreateRequest

// A watchStream checks that each of its watches receives only its own keys, in order and once.
type watchStream struct {
	etcdserverpb.Watch_WatchClient
	// The watch with the ID 1 is first.
	requests []*watchRequest
	latest   []*mvccpb.KeyValue
}

// watchKeys returns a request for the keys from first to before end. With a revision of 0, it starts now.
func watchKeys(first, end int, revision int64) *watchRequest {
	return &watchRequest{Key: []byte(key(first)), RangeEnd: []byte(key(end)), StartRevision: revision}
}

// openWatches returns once the first watch exists.
func openWatches(ctx context.Context, connection grpc.ClientConnInterface, requests ...*watchRequest) (*watchStream, error) {
	for i, request := range requests {
		request.WatchId = int64(i + 1)
	}
	stream, err := watchRange(ctx, connection, requests[0])
	if err != nil {
		return nil, err
	}
	w := &watchStream{stream, requests, make([]*mvccpb.KeyValue, len(requests))}
	w.sendAll(len(requests)-1, func(i int) *etcdserverpb.WatchRequest {
		return &etcdserverpb.WatchRequest{RequestUnion: &etcdserverpb.WatchRequest_CreateRequest{CreateRequest: requests[i+1]}}
	})
	return w, nil
}

// sendAll sends in the background, because a server stops reading while its responses are not read. Recv reports failures.
func (w *watchStream) sendAll(count int, request func(index int) *etcdserverpb.WatchRequest) {
	go func() {
		for i := range count {
			if w.Send(request(i)) != nil {
				return
			}
		}
	}()
}

// awaitResponses reads count responses, each of which must be as expected and have no events.
func (w *watchStream) awaitResponses(count int, isExpected func(*etcdserverpb.WatchResponse) bool) error {
	for range count {
		response, err := w.Recv()
		if err != nil {
			return err
		}
		if !isExpected(response) || len(response.Events) > 0 {
			return fmt.Errorf("the server sent an unexpected watch response: %v", response)
		}
	}
	return nil
}

// awaitCreated waits until all watches exist.
func (w *watchStream) awaitCreated() error {
	return w.awaitResponses(len(w.requests)-1, func(r *etcdserverpb.WatchResponse) bool { return r.Created && !r.Canceled })
}

// receive reads count events over all watches, and passes each to verify.
func (w *watchStream) receive(count int, verify func(*mvccpb.Event) error) error {
	received := 0
	for received < count {
		response, err := w.Recv()
		if err != nil {
			return fmt.Errorf("after %d of %d events: %w", received, count, err)
		}
		if response.Canceled {
			return fmt.Errorf("the server canceled watch %d: %s", response.WatchId, response.CancelReason)
		}
		for _, event := range response.Events {
			if err := cmp.Or(w.advance(response.WatchId, event.Kv), verify(event)); err != nil {
				return err
			}
		}
		received += len(response.Events)
	}
	return expectCount("events", received, count)
}

// advance relies on every transaction writing its keys in ascending order.
func (w *watchStream) advance(id int64, kv *mvccpb.KeyValue) error {
	if id < 1 || id > int64(len(w.requests)) {
		return fmt.Errorf("the server sent an event for the unknown watch %d", id)
	}
	request, latest := w.requests[id-1], w.latest[id-1]
	order := bytes.Compare(kv.Key, request.Key)
	isWatched := order == 0 || order > 0 && bytes.Compare(kv.Key, request.RangeEnd) < 0
	isNext := latest == nil || cmp.Or(cmp.Compare(kv.ModRevision, latest.ModRevision), bytes.Compare(kv.Key, latest.Key)) > 0
	if !isWatched || !isNext || kv.ModRevision < request.StartRevision {
		return fmt.Errorf("watch %d received an unexpected event for %s at revision %d", id, kv.Key, kv.ModRevision)
	}
	w.latest[id-1] = kv
	return nil
}

// verifyVersion checks that kv is a key's value in s.data or s.oldData.
func (s *stage) verifyVersion(kv *mvccpb.KeyValue) error {
	name := string(kv.GetKey())
	index, err := strconv.Atoi(name[strings.LastIndex(name, "/")+1:])
	if err != nil || index < 0 || index >= s.keys() {
		return fmt.Errorf("the server returned the unknown key %q", name)
	}
	data := s.data
	if index < len(s.oldData.revisions) && kv.ModRevision == s.oldData.revisions[index] {
		data = s.oldData
	}
	return data.verify([]*mvccpb.KeyValue{kv}, index, 1)
}

// verifyPut checks that an event wrote a value of s.data or s.oldData.
func (s *stage) verifyPut(event *mvccpb.Event) error { return s.verifyVersion(event.Kv) }

func verifyDeletion(event *mvccpb.Event) error {
	if event.Type != mvccpb.DELETE {
		return fmt.Errorf("the event for %s is not a deletion", event.Kv.Key)
	}
	return nil
}
