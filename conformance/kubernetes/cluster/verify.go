package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const settleWithin = 30 * time.Second

// What the nodes hold below a prefix: names and the revisions of their last change.
func stored(ctx context.Context, client *clientv3.Client, prefix string) (map[string]string, error) {
	answer, err := client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	found := map[string]string{}
	for _, pair := range answer.Kvs {
		found[strings.TrimPrefix(string(pair.Key), prefix)] = strconv.FormatInt(pair.ModRevision, 10)
	}
	return found, nil
}

// Every object is as its last acknowledged write left it, in the nodes and for clients of the API server.
func (l *load) nothingLost(ctx context.Context, client *clientv3.Client) (string, error) {
	there := 0
	for _, kind := range []kind{configMaps, secrets, records} {
		found, err := stored(ctx, client, kind.registry)
		if err != nil {
			return "", err
		}
		listed, err := l.client.Resource(kind.GroupVersionResource).List(ctx, metav1.ListOptions{})
		if err != nil {
			return "", err
		}
		numbers := map[string]int64{}
		for _, one := range listed.Items {
			numbers[one.GetNamespace()+"/"+one.GetName()] = numberOf(&one)
		}
		for _, o := range l.objects {
			if o.kind != kind {
				continue
			}
			name := o.namespace + "/" + o.id
			number, exists := numbers[name]
			if found[name] != o.version || exists != (o.version != "") || exists && number != o.number {
				return "", fmt.Errorf("%s %s: acknowledged were number %d and version %q; the nodes have version %q, the API server number %d",
					kind.Resource, name, o.number, o.version, found[name], number)
			}
			if exists {
				there++
			}
		}
	}
	return fmt.Sprintf("%d objects, as their last of %d writes left them", there, l.journal.writes), nil
}

// Every informer has just what the nodes have.
func (l *load) watchesComplete(ctx context.Context, client *clientv3.Client) (string, error) {
	changes := int64(0)
	for _, w := range l.watches {
		if err := until(ctx, settleWithin, "the watch of "+w.Resource+" does not have what is stored", func() error {
			found, err := stored(ctx, client, w.registry)
			if err != nil {
				return err
			}
			known := w.known()
			if !maps.Equal(known, found) {
				return fmt.Errorf("%d objects are known, %d are stored", len(known), len(found))
			}
			return nil
		}); err != nil {
			return "", err
		}
		changes += w.seen.Load()
	}
	return fmt.Sprintf("%d changes seen by %d watches, in order, none missed", changes, len(l.watches)), nil
}

// No event outlived its time.
func (l *load) eventsExpired(ctx context.Context, client *clientv3.Client) (string, error) {
	// An API server gives a lease a twentieth more, and a new Primary begins to count anew.
	err := until(ctx, 2*eventTTL+settleWithin, "events did not expire", func() error {
		left, err := stored(ctx, client, events.registry)
		if err == nil && len(left) > 0 {
			err = fmt.Errorf("%d are left", len(left))
		}
		return err
	})
	return fmt.Sprintf("%d events made by clients, and all those of controllers", l.events), err
}

// The API server compacted the log, and nodes refuse what is older.
func (c *cluster) compacted(ctx context.Context, length time.Duration) (string, error) {
	var last int64
	var times int64
	for _, n := range c.Nodes {
		client, err := c.client(n)
		if err != nil {
			return "", err
		}
		defer client.Close()
		answer, err := client.Get(ctx, "compact_rev_key")
		if err != nil {
			return "", err
		}
		if len(answer.Kvs) != 1 {
			return "", errors.New("there is no compact_rev_key")
		}
		if last, err = strconv.ParseInt(string(answer.Kvs[0].Value), 10, 64); err != nil {
			return "", err
		}
		times = answer.Kvs[0].Version
		if _, err := client.Get(ctx, "/registry/", clientv3.WithRev(last-1)); !errors.Is(err, rpctypes.ErrCompacted) {
			return "", fmt.Errorf("%s compacted at revision %d, and says of the one before: %v", n.Name, last, err)
		}
	}
	// One that meets a failover is tried again after another interval.
	if least := int64(length / compactionInterval / 2); times < least {
		return "", fmt.Errorf("only %d compactions in %s", times, length)
	}
	return fmt.Sprintf("%d times, the last time at revision %d", times, last), nil
}

// All nodes have the same keys, values and revisions.
func (c *cluster) alike(ctx context.Context) (string, error) {
	client, err := c.client(c.Nodes...)
	if err != nil {
		return "", err
	}
	defer client.Close()
	told := ""
	err = until(ctx, settleWithin, "the nodes differ", func() error {
		now, err := client.Get(ctx, "compact_rev_key")
		if err != nil {
			return err
		}
		var first *clientv3.HashKVResponse
		for _, n := range c.Nodes {
			hash, err := client.HashKV(ctx, n.URL, now.Header.Revision)
			if err != nil {
				return err
			}
			if first == nil {
				first = hash
			}
			if hash.Hash != first.Hash || hash.CompactRevision != first.CompactRevision {
				return fmt.Errorf("at revision %d %s has %+v, %s %+v", now.Header.Revision, c.Nodes[0].Name, first, n.Name, hash)
			}
		}
		told = fmt.Sprintf("hash %08x at revision %d", first.Hash, now.Header.Revision)
		return nil
	})
	return told, err
}

// A metric of the API server, by its labels.
func (k *controlPlane) metric(ctx context.Context, name string) (map[string]int, error) {
	text, err := k.get(ctx, "/metrics")
	if err != nil {
		return nil, err
	}
	counts := map[string]int{}
	for line := range strings.Lines(string(text)) {
		if rest, found := strings.CutPrefix(line, name+"{"); found {
			labels, count, _ := strings.Cut(strings.TrimSpace(rest), "} ")
			if counts[labels], err = strconv.Atoi(count); err != nil {
				return nil, fmt.Errorf("%s: %w", line, err)
			}
		}
	}
	return counts, nil
}

const cachesFilled = "apiserver_watch_cache_initializations_total"

// The API server never had to fill a watch cache anew since `before`, and found no difference between one and what is stored.
func (k *controlPlane) cachesKept(ctx context.Context, before map[string]int) (string, error) {
	caches, err := k.metric(ctx, cachesFilled)
	if err != nil {
		return "", err
	}
	if len(caches) == 0 {
		return "", errors.New("the API server tells of no watch caches")
	}
	for labels, count := range caches {
		if first := before[labels]; first == 0 || count != first {
			return "", fmt.Errorf("the cache of %s was filled %d times, %d of them before the first fault", labels, count, first)
		}
	}
	compared, err := k.metric(ctx, "apiserver_storage_consistency_checks_total")
	if err != nil {
		return "", err
	}
	same := 0
	for labels, count := range compared {
		if strings.Contains(labels, `status="failure"`) {
			return "", fmt.Errorf("the API server found a difference between its cache and what is stored: %s", labels)
		}
		if strings.Contains(labels, `status="success"`) {
			same += count
		}
	}
	return fmt.Sprintf("%d caches; the API server compared them %d times with what is stored", len(caches), same), nil
}

// How fast the nodes were, as the API server saw it: what took longer for clients took it elsewhere.
func (k *controlPlane) nodesAnswer(ctx context.Context) (string, error) {
	buckets, err := k.metric(ctx, "etcd_request_duration_seconds_bucket")
	if err != nil {
		return "", err
	}
	within := map[string]int{}
	for labels, count := range buckets {
		_, limit, _ := strings.Cut(labels, `le="`)
		limit, _, _ = strings.Cut(limit, `"`)
		within[limit] += count
	}
	all := within["+Inf"]
	if all == 0 {
		return "", errors.New("the API server tells of no requests to the nodes")
	}
	return fmt.Sprintf("%d requests of the API server: %.2f %% within 0.1 s, %d took more than 1 s, %d more than 4 s",
		all, 100*float64(within["0.1"])/float64(all), all-within["1"], all-within["4"]), nil
}

// The chart, with every set of values that its own checks have.
func (k *controlPlane) chart(ctx context.Context, at places) (string, error) {
	sets, err := filepath.Glob(filepath.Join(at.deploy, "check/values/*.yaml"))
	if err != nil || len(sets) == 0 {
		return "", fmt.Errorf("no sets of values: %v", err)
	}
	count := 0
	for _, set := range sets {
		manifests, err := output(filepath.Join(at.deploy, "check/run"), "--render", set)
		if err != nil {
			return "", err
		}
		applied, err := k.apply(ctx, manifests, metav1.DryRunAll)
		if err != nil {
			return "", fmt.Errorf("%s: %w", filepath.Base(set), err)
		}
		count += applied
	}
	return fmt.Sprintf("%d manifests of %d sets of values", count, len(sets)), nil
}
