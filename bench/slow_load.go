package main

import (
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

const (
	// Puts a second at each member, and as many gets. It is prime, so that they meet every phase of a periodic fault.
	probeRate  = 23
	retryPause = 10 * time.Millisecond
	// A median has recovered when it is at most this multiple of the healthy one.
	recoveredFactor              = 3
	recoveryWindow, recoveryStep = time.Second, 100 * time.Millisecond
)

var probeKey = []byte(key(0))

// A probe is one request of the light load.
type probe struct {
	member int
	isPut  bool
	// When it was due, from the start of the load. The latency counts from then.
	due, latency time.Duration
}

type probes []probe

// A prober puts and gets one key at every member.
type prober struct {
	connections []*grpc.ClientConn

	lock sync.Mutex
	// The highest that a response has had.
	revision int64
	// Those of the responses since resetCounts. A term in which nobody became the leader has none.
	terms   map[uint64]bool
	retries int
}

func newProber(c *cluster) (*prober, error) {
	connections, err := c.connectToEach()
	if err != nil {
		return nil, err
	}
	p := &prober{connections: connections, terms: map[uint64]bool{}}
	return p, p.putEverywhere()
}

// putEverywhere makes every member report its current term.
func (p *prober) putEverywhere() error {
	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()
	return parallel(ctx, len(p.connections), p.put)
}

// resetCounts starts the counts of leader changes and of retries.
func (p *prober) resetCounts() error {
	p.terms, p.retries = map[uint64]bool{}, 0
	return p.putEverywhere()
}

func (p *prober) leaderChanges() float64 { return float64(len(p.terms) - 1) }

func (p *prober) put(ctx context.Context, member int) error {
	return p.send(ctx, member, func(kv etcdserverpb.KVClient, seen int64) (*etcdserverpb.ResponseHeader, error) {
		response, err := kv.Put(ctx, &etcdserverpb.PutRequest{Key: probeKey, Value: randomBytes(smallValueBytes)})
		if err == nil && response.Header.Revision <= seen {
			err = fmt.Errorf("a put returned revision %d after %d", response.Header.Revision, seen)
		}
		return response.GetHeader(), err
	})
}

// get fails on a stale read. Only probeKey is written, so its revision is the store's.
func (p *prober) get(ctx context.Context, member int) error {
	return p.send(ctx, member, func(kv etcdserverpb.KVClient, seen int64) (*etcdserverpb.ResponseHeader, error) {
		response, err := kv.Range(ctx, &etcdserverpb.RangeRequest{Key: probeKey})
		if err == nil && (len(response.Kvs) != 1 || response.Kvs[0].ModRevision < seen) {
			err = fmt.Errorf("a linearizable get missed the put of revision %d", seen)
		}
		return response.GetHeader(), err
	})
}

// send repeats a request that the member refuses or lets time out, so the failure counts as latency.
func (p *prober) send(ctx context.Context, member int,
	attempt func(kv etcdserverpb.KVClient, seen int64) (*etcdserverpb.ResponseHeader, error)) error {
	for {
		p.lock.Lock()
		seen := p.revision
		p.lock.Unlock()
		header, err := attempt(etcdserverpb.NewKVClient(p.connections[member]), seen)
		if err != nil && (!isTransient(err) || ctx.Err() != nil) {
			return fmt.Errorf("member %d: %w", member+1, err)
		}
		p.lock.Lock()
		if err == nil {
			p.revision, p.terms[header.RaftTerm] = max(p.revision, header.Revision), true
			p.lock.Unlock()
			return nil
		}
		p.retries++
		p.lock.Unlock()
		time.Sleep(retryPause)
	}
}

// etcd drops proposals during a leadership transfer, and gives that error no code.
func isTransient(err error) bool {
	return isOverload(err) || status.Convert(err).Message() == "raft proposal dropped"
}

// run sends each request when it is due, however many still wait, and returns when all have their responses.
func (p *prober) run(length time.Duration) (probes, error) {
	ctx, cancel := context.WithTimeout(context.Background(), length+drainTimeout)
	defer cancel()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	members := len(p.connections)
	rate := 2 * members * probeRate
	start, sent := time.Now(), make(probes, int(length.Seconds()*float64(rate)))
	var requests sync.WaitGroup
	next := 0
	for due := range pace(ctx, start, rate, len(sent)) {
		r := &sent[next]
		*r = probe{member: next / 2 % members, isPut: next%2 == 0, due: due.Sub(start)}
		next++
		requests.Go(func() {
			send := p.get
			if r.isPut {
				send = p.put
			}
			if err := send(ctx, r.member); err != nil {
				fail(err)
			}
			r.latency = time.Since(due)
		})
	}
	requests.Wait()
	return sent, context.Cause(ctx)
}

func (all probes) where(keep func(probe) bool) probes {
	return slices.DeleteFunc(slices.Clone(all), func(p probe) bool { return !keep(p) })
}

func (all probes) puts() probes { return all.where(func(p probe) bool { return p.isPut }) }

func (all probes) gets() probes { return all.where(func(p probe) bool { return !p.isPut }) }

func (all probes) at(member int) probes {
	return all.where(func(p probe) bool { return p.member == member })
}

func (all probes) except(member int) probes {
	return all.where(func(p probe) bool { return p.member != member })
}

func (all probes) between(from, to time.Duration) probes {
	return all.where(func(p probe) bool { return from < p.due && p.due <= to })
}

func (all probes) ms(percent int) float64 {
	var latencies []time.Duration
	for _, p := range all {
		latencies = append(latencies, p.latency)
	}
	return percentileMs(latencies, percent)
}

// recoverySeconds returns the end of the first window whose median has recovered, provided that the median from its
// start to the end of the load has too. Without one, it returns infinity.
func (all probes) recoverySeconds(healthyMs float64, length time.Duration) float64 {
	for from := time.Duration(0); from+recoveryWindow <= length; from += recoveryStep {
		if max(all.between(from, from+recoveryWindow).ms(50), all.between(from, length).ms(50)) <= recoveredFactor*healthyMs {
			return (from + recoveryWindow).Seconds()
		}
	}
	return math.Inf(1)
}
