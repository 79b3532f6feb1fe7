package main

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"
)

const (
	defragmentedValueBytes = 100_000
	scrapes                = 50
)

func streamSnapshot(s *stage) error {
	return s.measureOnce(0, func() error {
		_, err := s.fetchSnapshot()
		return err
	})
}

// fetchSnapshot checks the SHA-256 at the end of the file, and that the file is large enough for all values.
func (s *stage) fetchSnapshot() (file []byte, err error) {
	stream, err := etcdserverpb.NewMaintenanceClient(s.connection).Snapshot(s.ctx, &etcdserverpb.SnapshotRequest{})
	for err == nil {
		var response *etcdserverpb.SnapshotResponse
		response, err = stream.Recv()
		file = append(file, response.GetBlob()...)
	}
	if err != io.EOF {
		return nil, err
	}
	if values := s.keys() + len(s.oldData.revisions); len(file) < values*breadthValueBytes {
		return nil, fmt.Errorf("a snapshot of %d values has only %d bytes", values, len(file))
	}
	end := len(file) - sha256.Size
	if sum := sha256.Sum256(file[:end]); !bytes.Equal(sum[:], file[end:]) {
		return nil, errors.New("the snapshot does not end with its SHA-256")
	}
	return file, nil
}

// hashRows hashes another revision for each protocol, so that a server cannot reuse a result.
func hashRows(s *stage) error {
	response, err := s.client.Put(s.ctx, "/other", "")
	if err != nil {
		return err
	}
	revision := response.Header.Revision
	awaitIdle(s.pids, writeWindow)
	var hash *etcdserverpb.HashKVResponse
	err = s.measureOnce(0, func() (err error) {
		hash, err = etcdserverpb.NewMaintenanceClient(s.connection).HashKV(s.ctx, &etcdserverpb.HashKVRequest{Revision: revision})
		return err
	})
	if err != nil {
		return err
	}

	earlier, err := s.client.HashKV(s.ctx, s.urls[0], revision-1)
	if err != nil {
		return err
	}
	if hash.HashRevision != revision || hash.Hash == earlier.Hash {
		return fmt.Errorf("HashKV of revision %d returned %v, and %d for the revision before", revision, hash, earlier.Hash)
	}
	return nil
}

func scrapeMetrics(s *stage) error {
	return s.measureReads(scrapes, func(int) error {
		leaders, err := metricAt(s.urls[0], "etcd_server_has_leader")
		return cmp.Or(err, expectCount("leaders", int(leaders), 1))
	})
}

func compactSuperseded(s *stage) error {
	for range 2 {
		if err := s.store(s.size, breadthValueBytes); err != nil {
			return err
		}
	}
	if err := s.measureCompaction(); err != nil {
		return err
	}
	return s.expectKeys(s.client, s.size)
}

// measureCompaction compacts to the current revision.
func (s *stage) measureCompaction() error {
	revision, err := currentRevision(s.client)
	if err != nil {
		return err
	}
	awaitIdle(s.pids, writeWindow)
	err = s.measureOnce(backgroundWindow, func() error {
		_, err := s.kv.Compact(s.ctx, revision, clientv3.WithCompactPhysical())
		return err
	})
	if err != nil {
		return err
	}

	if _, err := s.client.Get(s.ctx, key(0), clientv3.WithRev(revision-1)); !errors.Is(err, rpctypes.ErrCompacted) {
		return fmt.Errorf("a get before the compacted revision returned the error %v", err)
	}
	return s.checkNoBacklog()
}

// defragmentHalf deletes the older half, so the newer half has to move to the front of the file.
func defragmentHalf(s *stage) error {
	deleted := s.size / 2
	if err := s.store(s.size, defragmentedValueBytes); err != nil {
		return err
	}
	if err := s.purge(s.ctx, s.client, 0, deleted); err != nil {
		return err
	}
	awaitIdle(s.pids, writeWindow)
	if err := s.noteDiskUse("before", ""); err != nil {
		return err
	}
	err := s.measureOnce(backgroundWindow, func() error {
		_, err := etcdserverpb.NewMaintenanceClient(s.connection).Defragment(s.ctx, &etcdserverpb.DefragmentRequest{})
		return err
	})
	if err != nil {
		return err
	}
	if err := s.noteDiskUse("after", "shrinks by ≥ 2/3 of what the file does"); err != nil {
		return err
	}

	live, err := s.client.Get(s.ctx, key(0), clientv3.WithRange(key(s.size)))
	if err != nil {
		return err
	}
	return s.data.verify(live.Kvs, deleted, s.size-deleted)
}

func (s *stage) noteDiskUse(when, directoryTarget string) error {
	usage, usageErr := s.takeUsage(s.ctx, s.client)
	var directoryBytes int64
	walkErr := eachFile(s.Nodes[0].Data, func(fd uintptr) error {
		var file unix.Stat_t
		err := unix.Fstat(int(fd), &file)
		directoryBytes += file.Blocks * unix.S_BLKSIZE
		return err
	})
	s.note("database file "+when+", MiB", "", usage.fileMiB)
	s.note("data directory "+when+", MiB", directoryTarget, float64(directoryBytes)/(1<<20))
	return errors.Join(usageErr, walkErr)
}
