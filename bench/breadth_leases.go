package main

import (
	"cmp"
	"context"
	"errors"
	"math"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// The leases of the expiry row last this long, plus the time that is allowed for granting each and attaching its key.
	expiryDelay         = 3 * time.Second
	expiryDelayPerLease = 400 * time.Microsecond
)

// storeWithLease attaches as many keys as the job's size to a new lease.
func (s *stage) storeWithLease() (int64, error) {
	lease, err := s.client.Grant(s.ctx, leaseSeconds)
	if err != nil {
		return 0, err
	}
	err = s.store(s.size, breadthValueBytes, clientv3.WithLease(lease.ID))
	awaitIdle(s.pids, writeWindow)
	return int64(lease.ID), err
}

func listLeaseKeys(s *stage) error {
	id, err := s.storeWithLease()
	if err != nil {
		return err
	}
	request := &etcdserverpb.LeaseTimeToLiveRequest{ID: id, Keys: true}
	return s.measureReads(shortRepeats, func(int) error {
		response, err := etcdserverpb.NewLeaseClient(s.connection).LeaseTimeToLive(s.ctx, request)
		return cmp.Or(err, expectCount("keys", len(response.GetKeys()), s.size))
	})
}

func revokeKeys(s *stage) error {
	id, err := s.storeWithLease()
	if err != nil {
		return err
	}
	err = s.measureOnce(writeWindow, func() error {
		_, err := etcdserverpb.NewLeaseClient(s.connection).LeaseRevoke(s.ctx, &etcdserverpb.LeaseRevokeRequest{ID: id})
		return err
	})
	return cmp.Or(err, s.expectKeys(s.client, 0))
}

// grantUntil grants leases with the IDs from 1 to count, which expire in the second after the deadline.
func (s *stage) grantUntil(count int, deadline time.Time) error {
	leases := etcdserverpb.NewLeaseClient(s.client.ActiveConnection())
	return s.concurrently(count, func(ctx context.Context, i int) error {
		ttl := int64(math.Ceil(time.Until(deadline).Seconds()))
		_, err := leases.LeaseGrant(ctx, &etcdserverpb.LeaseGrantRequest{ID: int64(i + 1), TTL: ttl})
		return err
	})
}

func loadLeases(s *stage) error {
	return s.grantUntil(s.sized(leasesAtOnce), time.Now().Add(leaseSeconds*time.Second))
}

func listLeases(s *stage) error {
	return s.measureReads(shortRepeats, func(int) error {
		response, err := etcdserverpb.NewLeaseClient(s.connection).LeaseLeases(s.ctx, &etcdserverpb.LeaseLeasesRequest{})
		return cmp.Or(err, expectCount("leases", len(response.GetLeases()), s.size))
	})
}

// expireLeases ends when a watch has received the deletion of every key.
func expireLeases(s *stage) error {
	deadline := time.Now().Add(expiryDelay + time.Duration(s.size)*expiryDelayPerLease)
	if err := s.grantUntil(s.size, deadline); err != nil {
		return err
	}
	_, attachErr := commitAll(s.client, s.size, keysPerLoad, func(i int) clientv3.Op {
		return clientv3.OpPut(key(i), "", clientv3.WithLease(clientv3.LeaseID(i+1)))
	})
	stream, watchErr := openWatches(s.ctx, s.connection, watchKeys(0, s.size, 0))
	wait := time.Until(deadline) - writeWindow
	if wait < 0 {
		return errors.New("the leases began to expire before all had their keys: use a smaller -scale, or a quieter machine")
	}
	if err := errors.Join(attachErr, watchErr); err != nil {
		return err
	}
	time.Sleep(wait)
	return s.measureOnce(writeWindow, func() error { return stream.receive(s.size, verifyDeletion) })
}
