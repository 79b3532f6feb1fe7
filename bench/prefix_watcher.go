package main

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A prefixWatcher counts the events of all keys. Like kube-apiserver's watch, it has prev_kv and stays open.
type prefixWatcher struct {
	events atomic.Int64
	// Ends with the stream's failure as its cause.
	open context.Context
}

func watchOnEachNode(c *cluster) (watchers []*prefixWatcher, err error) {
	connections, err := c.connectToEach()
	if err != nil {
		return nil, err
	}
	for _, connection := range connections {
		ctx, fail := context.WithCancelCause(context.Background())
		cancel := func() { fail(nil) }
		c.onClose(cancel)
		var stream etcdserverpb.Watch_WatchClient
		err := withinDrainTimeout(cancel, func() (err error) {
			stream, err = watchRange(ctx, connection, &etcdserverpb.WatchCreateRequest{
				Key: []byte(keyPrefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(keyPrefix)), PrevKv: true})
			return err
		})
		if err != nil {
			return nil, err
		}
		w := &prefixWatcher{open: ctx}
		go func() { fail(w.count(stream)) }()
		watchers = append(watchers, w)
	}
	return watchers, nil
}

func (w *prefixWatcher) count(stream etcdserverpb.Watch_WatchClient) error {
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if response.Canceled {
			return fmt.Errorf("the server canceled a watch: %s", response.CancelReason)
		}
		w.events.Add(int64(len(response.Events)))
	}
}

// check fails unless the watch is open and receives exactly this many events in all.
func (w *prefixWatcher) check(events int) error {
	err := retry(w.open, func(context.Context) error {
		if received := w.events.Load(); received != int64(events) {
			return fmt.Errorf("a watcher received %d events instead of %d", received, events)
		}
		return nil
	})
	return cmp.Or(context.Cause(w.open), err)
}
