package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// loadVersions puts the first key many times. s.oldData gets the revision of each put, whose value is its index.
func loadVersions(s *stage) error {
	s.oldData.revisions = make([]int64, s.sized(versionsOfKey))
	return s.concurrently(len(s.oldData.revisions), func(ctx context.Context, i int) error {
		response, err := s.client.Put(ctx, key(0), strconv.Itoa(i))
		if err != nil {
			return err
		}
		s.oldData.revisions[i] = response.Header.Revision
		return nil
	})
}

func getVersions(s *stage) error {
	return s.measureReads(tinyRepeats, func(int) error {
		i := rand.N(s.size)
		revision := s.oldData.revisions[i]
		response, err := s.kv.Get(s.ctx, key(0), clientv3.WithRev(revision))
		if err != nil {
			return err
		}
		if len(response.Kvs) != 1 || string(response.Kvs[0].Value) != strconv.Itoa(i) {
			return fmt.Errorf("a get at revision %d returned %v", revision, response.Kvs)
		}
		return nil
	})
}
