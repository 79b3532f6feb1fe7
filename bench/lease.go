package main

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	leaseClients = 100
	// A lease must outlive the other product's turns.
	leaseSeconds = 24 * 60 * 60
)

func keepAlives(c *cluster) (w workload, err error) {
	connections, err := c.connectToEach()
	for i := 0; i < leaseClients && err == nil; i++ {
		var renew request
		renew, err = grantLease(c, connections[i%len(connections)])
		w.clients = append(w.clients, renew)
	}
	return w, err
}

// grantLease returns a request that renews a new lease on its own stream.
func grantLease(c *cluster, connection *grpc.ClientConn) (request, error) {
	ctx, cancel := context.WithCancel(context.Background())
	c.onClose(cancel)
	leases := etcdserverpb.NewLeaseClient(connection)
	var lease *etcdserverpb.LeaseGrantResponse
	var stream etcdserverpb.Lease_LeaseKeepAliveClient
	err := withinDrainTimeout(cancel, func() (err error) {
		if lease, err = leases.LeaseGrant(ctx, &etcdserverpb.LeaseGrantRequest{TTL: leaseSeconds}); err == nil {
			stream, err = leases.LeaseKeepAlive(ctx)
		}
		return err
	})
	return func(ctx context.Context) error {
		stop := context.AfterFunc(ctx, cancel)
		defer stop()
		if err := stream.Send(&etcdserverpb.LeaseKeepAliveRequest{ID: lease.ID}); err != nil {
			return err
		}
		response, err := stream.Recv()
		if err == nil && (response.ID != lease.ID || response.TTL != leaseSeconds) {
			return fmt.Errorf("a keep-alive of lease %x returned lease %x with TTL %d", lease.ID, response.ID, response.TTL)
		}
		return err
	}, err
}
