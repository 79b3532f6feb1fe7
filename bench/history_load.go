package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	teamNamespaces = 100
	// A team has groups of a ReplicaSet, its Pods, Leases and a ConfigMap.
	groupObjects, groupPods, groupLeases = 20, 10, 8
	// One in this many writes to a Pod replaces it, which is no deletion to undo.
	writesPerReplacement = 50
	incidentObjects      = 2000
	// kube-apiserver compacts every five minutes, which at 100 writes a second is this many revisions.
	revisionsPerCompaction = 30_000
	// Many concurrent puts share a commit, which saves CPU.
	historyWriters       = 500
	revisionsPerProgress = 500_000
)

// A historyLoad writes the history of a Kubernetes cluster, one revision for each update.
type historyLoad struct {
	client *clientv3.Client
	// The stub skips the client's copies of each value.
	kv      etcdserverpb.KVClient
	objects []*storedObject
	// The latest revision, and the one to which the next compaction goes.
	revision, compactTo int64
}

// An incident is a namespace that is to be deleted.
type incident struct {
	namespace *storedObject
	contents  []*storedObject
	// The last revision before the deletion.
	before int64
}

func newIncident(name string) *incident {
	i := &incident{namespace: newStoredObject(namespaceKind, "", name, nil)}
	kinds := []objectKind{configMapKind, secretKind, deploymentKind}
	for index := range incidentObjects {
		i.contents = append(i.contents, newStoredObject(kinds[index%len(kinds)], name, fmt.Sprint("part-", index), nil))
	}
	return i
}

func (i *incident) objects() []*storedObject {
	return append([]*storedObject{i.namespace}, i.contents...)
}

// startHistoryLoad creates that many lasting keys, and the objects of the incidents.
func startHistoryLoad(c *cluster, keys int, incidents []*incident) (*historyLoad, error) {
	client, err := c.connect()
	if err != nil {
		return nil, err
	}
	h := &historyLoad{client: client, kv: etcdserverpb.NewKVClient(client.ActiveConnection())}

	var all []*storedObject
	for team := range teamNamespaces {
		all = append(all, newStoredObject(namespaceKind, "", fmt.Sprint("team-", team), nil))
	}
	for index := range keys - teamNamespaces {
		h.objects = append(h.objects, h.newTeamObject(index))
	}
	all = append(all, h.objects...)
	for _, incident := range incidents {
		all = append(all, incident.objects()...)
	}

	for batch := range slices.Chunk(all, keysPerLoad) {
		var puts []clientv3.Op
		for _, object := range batch {
			puts = append(puts, clientv3.OpPut(object.key, string(object.value)))
		}
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		response, err := client.Txn(ctx).Then(puts...).Commit()
		if cancel(); err != nil {
			return nil, err
		}
		h.revision = response.Header.Revision
	}
	h.compactTo = h.revision
	return h, nil
}

func (h *historyLoad) newTeamObject(index int) *storedObject {
	group, place := index/groupObjects, index%groupObjects
	namespace, name := fmt.Sprint("team-", group%teamNamespaces), fmt.Sprint("app-", index)
	switch {
	case place == 0:
		return newStoredObject(replicaSetKind, namespace, name, nil)
	case place <= groupPods:
		return newPod(h.objects[index-place])
	case place <= groupPods+groupLeases:
		return newStoredObject(leaseKind, namespace, name, nil)
	default:
		return newStoredObject(configMapKind, namespace, name, nil)
	}
}

func newPod(replicaSet *storedObject) *storedObject {
	return newStoredObject(podKind, replicaSet.namespace, fmt.Sprintf("%s-%x", replicaSet.name, randomBytes(6)), replicaSet)
}

// advance updates random objects up to that revision, at `rate` revisions a second. 0 is as fast as possible.
func (h *historyLoad) advance(revision int64, rate int) error {
	for h.revision < revision {
		before, due := h.revision, h.compactTo+revisionsPerCompaction
		if err := h.write(min(revision, due)-h.revision, rate); err != nil {
			return err
		}
		if h.revision/revisionsPerProgress > before/revisionsPerProgress {
			log.Printf("history: at revision %d", h.revision)
		}
		if h.revision < due {
			continue
		}

		ctx, cancel := context.WithTimeout(context.Background(), batchTimeout)
		_, err := h.client.Compact(ctx, h.compactTo)
		if cancel(); err != nil {
			return err
		}
		h.compactTo = h.revision
	}
	return nil
}

// write adds `count` revisions, or a few more if it ends with a replacement.
func (h *historyLoad) write(count int64, rate int) (err error) {
	var begun atomic.Int64
	start := time.Now()
	// gRPC would send a deadline with every request, which costs a timer at both ends.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer time.AfterFunc(batchTimeout+timeFor(count, rate), cancel).Stop()

	clients := min(historyWriters, len(h.objects))
	err = parallel(ctx, clients, func(ctx context.Context, writer int) (err error) {
		// Each writer has its own objects.
		own := h.objects[writer*len(h.objects)/clients : (writer+1)*len(h.objects)/clients]
		for err == nil {
			number := begun.Add(1)
			if number > count {
				break
			}
			time.Sleep(time.Until(start.Add(timeFor(number, rate))))

			index := rand.N(len(own))
			if object := own[index]; object.kind == podKind && rand.N(writesPerReplacement) == 0 {
				// The mark, the delete and the new Pod are three revisions.
				begun.Add(2)
				own[index], err = h.replace(ctx, object)
			} else {
				object.update()
				err = h.put(ctx, object)
			}
		}
		return err
	})
	if err == nil {
		h.revision, err = currentRevision(h.client)
	}
	return err
}

func timeFor(revisions int64, rate int) time.Duration {
	if rate == 0 {
		return 0
	}
	return time.Duration(revisions) * time.Second / time.Duration(rate)
}

func (h *historyLoad) replace(ctx context.Context, pod *storedObject) (*storedObject, error) {
	successor := newPod(pod.controller)
	if err := h.terminate(ctx, pod, nil); err != nil {
		return nil, err
	}
	return successor, h.put(ctx, successor)
}

// deleteNamespace takes incidentObjects + 2 revisions.
func (h *historyLoad) deleteNamespace(i *incident) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), batchTimeout)
	defer cancel()
	i.before = h.revision
	if err = h.terminate(ctx, i.namespace, i.contents); err == nil {
		h.revision, err = currentRevision(h.client)
	}
	return err
}

// terminate marks the object, deletes its contents one by one as Kubernetes does, and then deletes the object.
func (h *historyLoad) terminate(ctx context.Context, object *storedObject, contents []*storedObject) error {
	object.mark()
	if err := h.put(ctx, object); err != nil {
		return err
	}
	for _, doomed := range slices.Concat(contents, []*storedObject{object}) {
		response, err := h.kv.DeleteRange(ctx, &etcdserverpb.DeleteRangeRequest{Key: []byte(doomed.key)})
		if err != nil {
			return err
		}
		if response.Deleted != 1 {
			return fmt.Errorf("%s did not exist", doomed.key)
		}
	}
	return nil
}

func (h *historyLoad) put(ctx context.Context, object *storedObject) error {
	_, err := h.kv.Put(ctx, &etcdserverpb.PutRequest{Key: []byte(object.key), Value: object.value})
	return err
}
