package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var idleLength = flag.Duration("idle-length", time.Minute, "with -breadth, the `time` for which the idle row measures")

// loadAndRest also waits for the snapshots that the load makes due.
func loadAndRest(s *stage) error {
	if err := s.store(s.sized(storedKeys), breadthValueBytes); err != nil {
		return err
	}
	settle([]*cluster{s.cluster})
	if s.server != "netsy" {
		return nil
	}

	rest := time.Second
	for _, n := range s.Nodes {
		// A node that has written no snapshot does not report it.
		seconds, _ := n.metric("netsy_snapshot_creation_duration_seconds_sum")
		rest += time.Duration(snapshotRestFactor * seconds * float64(time.Second))
	}
	time.Sleep(rest)
	settle([]*cluster{s.cluster})
	return nil
}

// The harness keeps a node's cluster file beside its Data, and passes a directory inside Data to the server.
func (n node) clusterFile() string   { return filepath.Join(filepath.Dir(n.Data), "config.jsonc") }
func (n node) dataDirectory() string { return filepath.Join(n.Data, "node") }

func stayIdle(s *stage) error {
	err := s.measure(max(1, int(idleLength.Seconds())), 0, func(int) error {
		time.Sleep(time.Second)
		return nil
	})
	return cmp.Or(err, s.expectKeys(s.client, s.keys()))
}

func restartNode(s *stage) error {
	if _, err := s.command("stop", s.Nodes[0].Name); err != nil {
		return err
	}
	return s.measureStart(func() error { return nil })
}

// measureStart measures a step and then the start of the stopped node, until that is idle.
func (s *stage) measureStart(step func() error) error {
	s.pids = nil
	err := s.measureOnce(writeWindow, func() error {
		if err := step(); err != nil {
			return err
		}
		s.pids = make([]int, 1)
		_, err := s.startAgain()
		return err
	})
	if err != nil {
		return err
	}
	if s.client, err = s.connect(); err != nil {
		return err
	}
	return s.verifyServed(s.client)
}

// verifyServed checks all of s.data against a node's own copy.
func (s *stage) verifyServed(kv clientv3.KV) error {
	response, err := kv.Get(s.ctx, key(0), clientv3.WithRange(key(s.keys())), clientv3.WithSerializable())
	if err != nil {
		return err
	}
	return s.data.verify(response.Kvs, 0, s.keys())
}

// restoreNode saves the node's snapshot, deletes its data and its bucket, and restores them in place.
func restoreNode(s *stage) error {
	n := s.Nodes[0]
	path := filepath.Join(filepath.Dir(n.Data), "snapshot.db")
	file, snapshotErr := s.fetchSnapshot()
	peerURL, peerErr := s.firstPeerURL()
	_, stopErr := s.command("stop", n.Name)
	if err := errors.Join(snapshotErr, peerErr, stopErr); err != nil {
		return err
	}
	err := errors.Join(
		os.WriteFile(path, file, 0o600),
		os.RemoveAll(n.dataDirectory()),
		os.RemoveAll(s.Storage.Path),
		os.Mkdir(s.Storage.Path, 0o700),
	)
	if err != nil {
		return err
	}

	return s.measureStart(func() error {
		if s.server == "netsy" {
			return s.runCommand(s.program, "restore", "--keep-revisions", "--allow-same-prefix", "--from", path, "--config", n.clusterFile())
		}
		return s.runCommand(filepath.Join(filepath.Dir(s.program), "etcdutl"), "snapshot", "restore", path,
			"--name", n.Name,
			"--data-dir", n.dataDirectory(),
			"--initial-advertise-peer-urls", peerURL,
			"--initial-cluster", n.Name+"="+peerURL)
	})
}

func (s *stage) firstPeerURL() (string, error) {
	list, err := s.client.MemberList(s.ctx)
	if err != nil {
		return "", err
	}
	return list.Members[0].PeerURLs[0], nil
}

// addMember measures both members, until the new one is a voter and has all keys.
func addMember(s *stage) error {
	first := s.Nodes[0]
	m, machineErr := newMachine("added", net.IPv4(127, 0, 0, 1), filepath.Dir(first.Data), first.clusterFile())
	peerURL, peerErr := s.firstPeerURL()
	if err := errors.Join(machineErr, peerErr); err != nil {
		return err
	}
	if s.server == "etcd" {
		m.arguments = m.etcdArguments(first.Name + "=" + peerURL)
	}

	var client *clientv3.Client
	err := s.measureOnce(backgroundWindow, func() (err error) {
		if err := s.join(m); err != nil {
			return err
		}
		if client, err = s.connectTo(m.URL); err != nil {
			return err
		}
		return awaitVoterCount(client, 2)
	})
	if err != nil {
		return err
	}
	return s.verifyServed(client)
}

// join starts a new member, and waits until it is ready.
func (s *stage) join(m *machine) error {
	// netsy adds and promotes a learner by itself.
	promote := func(context.Context) error { return nil }
	if s.server == "etcd" {
		added, err := s.client.MemberAddAsLearner(s.ctx, []string{m.peerURL})
		if err != nil {
			return err
		}
		promote = func(ctx context.Context) error {
			_, err := s.client.MemberPromote(ctx, added.Member.ID)
			return err
		}
	}
	if err := m.start(s.program); err != nil {
		return err
	}
	s.onClose(func() { m.stop(syscall.SIGKILL) })
	s.pids = append(s.pids, m.PID)
	if err := retry(s.ctx, promote); err != nil {
		return errors.Join(err, m.checkRunning())
	}
	return retry(s.ctx, func(context.Context) error { return cmp.Or(m.checkRunning(), m.checkReady()) })
}

// etcdArguments makes the machine an etcd that joins these members, given as in --initial-cluster.
func (m *machine) etcdArguments(members string) []string {
	return []string{
		"--name", m.Name,
		"--data-dir", m.Data,
		"--listen-client-urls", m.URL,
		"--advertise-client-urls", m.URL,
		"--listen-peer-urls", m.peerURL,
		"--initial-advertise-peer-urls", m.peerURL,
		"--initial-cluster", members + "," + m.Name + "=" + m.peerURL,
		"--initial-cluster-state", "existing",
		"--log-level", "warn",
		fmt.Sprint("--quota-backend-bytes=", quotaBytes),
	}
}
