package main

import (
	"cmp"
	"errors"
	"io"
	"math"
	"math/rand/v2"
	"slices"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	// Requests over which a row takes the mean, if each takes milliseconds or microseconds.
	shortRepeats, tinyRepeats = 10, 500
	// etcd's default limit.
	txnOperations = 128
	latestKeys    = 100
)

// listStored lists the keys of s.data with the job's protocol.
func (s *stage) listStored(options ...clientv3.OpOption) ([]*mvccpb.KeyValue, error) {
	response, err := s.kv.Get(s.ctx, key(0), append(options, clientv3.WithRange(key(s.keys())))...)
	if err != nil {
		return nil, err
	}
	return response.Kvs, nil
}

func (s *stage) measureList(data dataset, options ...clientv3.OpOption) error {
	return s.measureOnce(0, func() error {
		kvs, err := s.listStored(options...)
		return cmp.Or(err, data.verify(kvs, 0, s.keys()))
	})
}

func listCurrent(s *stage) error { return s.measureList(s.data) }

func listOld(s *stage) error {
	return s.measureList(s.oldData, clientv3.WithRev(slices.Max(s.oldData.revisions)))
}

func listInPages(s *stage) error {
	options := []clientv3.OpOption{
		clientv3.WithRange(key(s.keys())),
		clientv3.WithRev(slices.Max(s.oldData.revisions)),
		clientv3.WithLimit(pageKeys),
	}
	return s.measureOnce(0, func() error {
		for first := 0; first < s.keys(); first += pageKeys {
			response, err := s.kv.Get(s.ctx, key(first), options...)
			if err != nil {
				return err
			}
			if err := s.oldData.verify(response.Kvs, first, min(pageKeys, s.keys()-first)); err != nil {
				return err
			}
		}
		return nil
	})
}

func countKeys(s *stage) error {
	return s.measureReads(shortRepeats, func(int) error { return s.expectKeys(s.kv, s.keys()) })
}

func listLatest(s *stage) error {
	revisions := slices.Sorted(slices.Values(s.data.revisions))
	slices.Reverse(revisions)
	order := clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend)
	return s.measureSelection(revisions[:min(latestKeys, s.keys())], order, clientv3.WithLimit(latestKeys))
}

// listFiltered selects the keys of the last transaction.
func listFiltered(s *stage) error {
	last := slices.Max(s.data.revisions)
	revisions := slices.DeleteFunc(slices.Clone(s.data.revisions), func(revision int64) bool { return revision < last })
	return s.measureSelection(revisions, clientv3.WithMinModRev(last))
}

// measureSelection measures a list that must return keys with these revisions, in this order.
func (s *stage) measureSelection(revisions []int64, options ...clientv3.OpOption) error {
	return s.measureOnce(0, func() error {
		kvs, err := s.listStored(options...)
		if err := cmp.Or(err, expectCount("keys", len(kvs), len(revisions))); err != nil {
			return err
		}
		for i, kv := range kvs {
			if kv.ModRevision != revisions[i] || s.verifyVersion(kv) != nil {
				return errors.New("the list has the wrong keys, order or values")
			}
		}
		return nil
	})
}

func getInTransactions(s *stage) error {
	return s.measureReads(shortRepeats, func(int) error {
		var indexes []int
		var gets []clientv3.Op
		for i := range txnOperations {
			indexes = append(indexes, rand.N(s.keys()))
			gets = append(gets, clientv3.OpGet(key(indexes[i])))
		}
		response, err := s.kv.Txn(s.ctx).Then(gets...).Commit()
		if err != nil {
			return err
		}
		err = expectCount("responses", len(response.Responses), txnOperations)
		for i := 0; i < txnOperations && err == nil; i++ {
			err = s.data.verify(response.Responses[i].GetResponseRange().GetKvs(), indexes[i], 1)
		}
		return err
	})
}

func streamRange(s *stage) error {
	request := &etcdserverpb.RangeRequest{Key: []byte(key(0)), RangeEnd: []byte(key(s.keys()))}
	return s.measureOnce(0, func() error {
		stream, err := etcdserverpb.NewKVClient(s.connection).RangeStream(s.ctx, request, grpc.MaxCallRecvMsgSize(math.MaxInt32))
		if err != nil {
			return err
		}
		for received := 0; ; {
			response, err := stream.Recv()
			if err == io.EOF {
				return expectCount("keys", received, s.keys())
			}
			kvs := response.GetRangeResponse().GetKvs()
			if err := cmp.Or(err, s.data.verify(kvs, received, min(len(kvs), s.keys()-received))); err != nil {
				return err
			}
			received += len(kvs)
		}
	})
}
