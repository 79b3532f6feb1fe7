package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	nodeCount      = 50_000
	nodeLeaseBytes = 512
	// A kubelet renews its Lease every ten seconds.
	nodeLeaseRate    = nodeCount / 10
	nodeLeaseClients = 500
)

// nodeLeases updates Lease objects as kubelets do, with one API server watching on each node. An update counts as done when
// every watcher has its event.
func nodeLeases(c *cluster) (workload, error) {
	connections, err := c.connectToEach()
	if err != nil {
		return workload{}, err
	}
	deliveries, turns := make([]chan delivery, nodeLeaseClients), make([]int, nodeLeaseClients)
	for i := range deliveries {
		deliveries[i] = make(chan delivery, len(connections))
	}
	send := func(ctx context.Context, kv clientv3.KV, data dataset, client int) error {
		i := (turns[client]*nodeLeaseClients + client) % nodeCount
		turns[client]++
		name, value := key(i), randomBytes(nodeLeaseBytes)
		response, err := kv.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(name), "=", data.revisions[i])).
			Then(clientv3.OpPut(name, string(value))).Else(clientv3.OpGet(name)).Commit()
		if err != nil {
			return err
		}
		if !response.Succeeded {
			return fmt.Errorf("%s is not at revision %d", name, data.revisions[i])
		}
		revision := response.Header.Revision
		return errors.Join(data.advance(i, revision), awaitEvents(ctx, deliveries[client], len(connections), revision, value))
	}
	w, err := kvWorkload(c, nodeCount, nodeLeaseBytes, nodeLeaseClients, nodeLeaseRate, send)
	if err != nil {
		return w, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	c.onClose(cancel)
	for _, connection := range connections {
		var stream etcdserverpb.Watch_WatchClient
		err := withinDrainTimeout(cancel, func() (err error) {
			// The read makes this node apply the initial values first.
			_, err = etcdserverpb.NewKVClient(connection).Range(ctx, &etcdserverpb.RangeRequest{Key: []byte(key(0))})
			if err == nil {
				stream, err = watchRange(ctx, connection, &etcdserverpb.WatchCreateRequest{
					Key: []byte(key(0)), RangeEnd: []byte(key(nodeCount)), PrevKv: true})
			}
			return err
		})
		if err != nil {
			return w, err
		}
		go routeEvents(ctx, stream, deliveries)
	}
	return w, nil
}

// routeEvents delivers each event to the client that owns its key, and the stream's failure to the first client.
func routeEvents(ctx context.Context, stream etcdserverpb.Watch_WatchClient, deliveries []chan delivery) {
	deliver := func(index int, d delivery) {
		select {
		case deliveries[index%len(deliveries)] <- d:
		case <-ctx.Done():
		}
	}
	for {
		response, err := stream.Recv()
		if err == nil && response.Canceled {
			err = fmt.Errorf("the server canceled a watch: %s", response.CancelReason)
		}
		if err != nil {
			deliver(0, delivery{nil, err})
			return
		}
		for _, event := range response.Events {
			name := string(event.Kv.Key)
			index, err := strconv.Atoi(name[strings.LastIndexByte(name, '/')+1:])
			deliver(index, delivery{event.Kv, err})
		}
	}
}
