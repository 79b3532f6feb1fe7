package main

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// 16 MB together.
	watchedValues, watchedValueBytes = 160, 100_000
	longKeyBytes                     = 8 << 10
)

// putLarge counts a put as done when every stream has its event.
func putLarge(puts, streamCount int) func(*stage) error {
	return func(s *stage) error {
		streams, err := s.watchOnOwnConnections(streamCount, 1, false)
		if err != nil {
			return err
		}
		var value []byte
		verify := func(kv *mvccpb.KeyValue) error {
			if !bytes.Equal(kv.Value, value) {
				return errors.New("the server returned another value than was put")
			}
			return nil
		}
		err = s.measure(puts, writeWindow, func(int) error {
			value = randomBytes(s.size)
			if _, err := s.kv.Put(s.ctx, key(0), string(value)); err != nil {
				return err
			}
			return receiveInTurn(streams, 1, func(event *mvccpb.Event) error { return verify(event.Kv) })
		})
		if err != nil {
			return err
		}

		response, err := s.client.Get(s.ctx, key(0))
		if err != nil {
			return err
		}
		if err := expectCount("keys", len(response.Kvs), 1); err != nil {
			return err
		}
		return verify(response.Kvs[0])
	}
}

// deleteRange deletes the keys from first to before end, of which there must be count.
func (s *stage) deleteRange(first, end string, count int) error {
	response, err := s.kv.Delete(s.ctx, first, clientv3.WithRange(end))
	if err != nil {
		return err
	}
	return expectCount("deletions", int(response.Deleted), count)
}

func deleteStored(s *stage) error {
	if err := s.store(s.size, breadthValueBytes); err != nil {
		return err
	}
	awaitIdle(s.pids, writeWindow)
	return s.measureOnce(writeWindow, func() error { return s.deleteRange(key(0), key(s.size), s.size) })
}

// deleteWatched reads the streams one after another, so the server has to hold or defer the events of the others.
func deleteWatched(s *stage) error {
	if err := s.store(scaled(watchedValues), watchedValueBytes); err != nil {
		return err
	}
	streams, err := s.watchOnOwnConnections(s.size, s.keys(), true)
	if err != nil {
		return err
	}
	awaitIdle(s.pids, writeWindow)
	err = s.measureOnce(writeWindow, func() error {
		if err := s.deleteRange(key(0), key(s.keys()), s.keys()); err != nil {
			return err
		}
		return receiveInTurn(streams, s.keys(), func(event *mvccpb.Event) error {
			return cmp.Or(verifyDeletion(event), s.verifyVersion(event.PrevKv))
		})
	})
	s.note("rise of memory per stream, MiB", "≤ 4", s.outcome.sample.RiseMiB/float64(s.size))
	return err
}

// putInTransactions updates every key as Kubernetes would, but many at a time.
func putInTransactions(s *stage) error {
	return s.measureOnce(writeWindow, func() error {
		for first := 0; first < s.keys(); first += txnOperations {
			if err := s.compareAndPut(first, min(first+txnOperations, s.keys())); err != nil {
				return err
			}
		}
		return nil
	})
}

// compareAndPut updates the revisions in s.data, but not the checksums.
func (s *stage) compareAndPut(first, end int) error {
	var compares []clientv3.Cmp
	var puts []clientv3.Op
	for i := first; i < end; i++ {
		compares = append(compares, clientv3.Compare(clientv3.ModRevision(key(i)), "=", s.data.revisions[i]))
		puts = append(puts, clientv3.OpPut(key(i), string(randomBytes(breadthValueBytes))))
	}
	response, err := s.kv.Txn(s.ctx).If(compares...).Then(puts...).Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		return fmt.Errorf("a key from %s on is not at its last revision", key(first))
	}
	for i := first; i < end && err == nil; i++ {
		err = s.data.advance(i, response.Header.Revision)
	}
	return err
}

// cycleLongKeys uses keys that differ only at their end, so that every comparison reads them whole.
func cycleLongKeys(s *stage) error {
	prefix := strings.Repeat("k", longKeyBytes-len(key(0)))
	first, end := prefix+key(0), prefix+key(s.size)
	return s.measureOnce(writeWindow, func() error {
		_, err := commitAll(s.kv, s.size, keysPerLoad, func(i int) clientv3.Op { return clientv3.OpPut(prefix+key(i), "") })
		if err != nil {
			return err
		}
		response, err := s.kv.Get(s.ctx, first, clientv3.WithRange(end))
		if err != nil {
			return err
		}
		if err := expectCount("keys", len(response.Kvs), s.size); err != nil {
			return err
		}
		return s.deleteRange(first, end, s.size)
	})
}
