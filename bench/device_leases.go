package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	shortLeaseTTL = 5 * time.Second
	// As in etcd's client.
	renewalPeriod, renewalRetryPause = shortLeaseTTL / 3, 500 * time.Millisecond
	// Their renewals are spread over the period, so a fault meets one that is nearly due.
	leasesPerMember = 4
)

// shortLeases are each renewed through one member alone. They have no keys, so an expiry does not change the revision.
type shortLeases struct {
	holders sync.WaitGroup
	stop    context.CancelFunc

	expired, failedRenewals, unknown atomic.Int64
}

func holdShortLeases(connections []*grpc.ClientConn) (*shortLeases, error) {
	ctx, stop := context.WithCancel(context.Background())
	l := &shortLeases{stop: stop}
	for index := range leasesPerMember * len(connections) {
		client := etcdserverpb.NewLeaseClient(connections[index%len(connections)])
		grantCtx, cancel := context.WithTimeout(ctx, drainTimeout)
		lease, err := client.LeaseGrant(grantCtx, &etcdserverpb.LeaseGrantRequest{TTL: int64(shortLeaseTTL.Seconds())})
		cancel()
		if err != nil {
			return nil, errors.Join(fmt.Errorf("grant a lease: %w", err), l.finish())
		}
		firstPause := renewalPeriod * time.Duration(index/len(connections)) / leasesPerMember
		l.holders.Go(func() { l.hold(ctx, client, lease.ID, firstPause) })
	}
	return l, nil
}

// hold renews the lease until it has expired, or a renewal that began after the end of ctx has succeeded.
func (l *shortLeases) hold(ctx context.Context, client etcdserverpb.LeaseClient, id int64, pause time.Duration) {
	var stopped time.Time
	for {
		time.Sleep(pause)
		if ctx.Err() != nil && stopped.IsZero() {
			stopped = time.Now()
		}
		ttl, err := renewOnce(client, id)
		switch {
		case err != nil && !stopped.IsZero() && time.Since(stopped) > drainTimeout:
			l.unknown.Add(1)
			return
		case err != nil:
			l.failedRenewals.Add(1)
			pause = renewalRetryPause
		case ttl <= 0:
			l.expired.Add(1)
			return
		case !stopped.IsZero():
			return
		default:
			pause = renewalPeriod
		}
	}
}

func renewOnce(client etcdserverpb.LeaseClient, id int64) (ttl int64, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), shortLeaseTTL)
	defer cancel()
	stream, err := client.LeaseKeepAlive(ctx)
	if err != nil {
		return 0, err
	}
	if err := stream.Send(&etcdserverpb.LeaseKeepAliveRequest{ID: id}); err != nil {
		return 0, err
	}
	response, err := stream.Recv()
	return response.GetTTL(), err
}

// finish waits until a last renewal has shown whether each lease still exists.
func (l *shortLeases) finish() error {
	l.stop()
	l.holders.Wait()
	if count := l.unknown.Load(); count > 0 {
		return fmt.Errorf("every renewal of %d leases failed for %s after the fault", count, drainTimeout)
	}
	return nil
}
