package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"
)

const (
	slowIODelay = 300 * time.Millisecond
	// The load continues for this long after the fault, while the member catches up.
	aftermath = 2 * time.Second
)

// deviceRows need root. selectedSlowRows puts the length of the fault into each title.
var deviceRows = []slowRow{
	{"leader-hangs-2", "The leader's device hangs", instruments{Device: true}, 2, outage(leader, hang)},
	{"leader-hangs-30", "The leader's device hangs", instruments{Device: true}, 30, outage(leader, hang)},
	{"follower-hangs-2", "A follower's device hangs", instruments{Device: true}, 2, outage(follower, hang)},
	{"follower-hangs-30", "A follower's device hangs", instruments{Device: true}, 30, outage(follower, hang)},
	{"leader-frozen-2", "The leader's file system is frozen", instruments{Device: true}, 2, outage(leader, (*device).freeze)},
	{"leader-frozen-30", "The leader's file system is frozen", instruments{Device: true}, 30, outage(leader, (*device).freeze)},
	{"follower-frozen-2", "A follower's file system is frozen", instruments{Device: true}, 2, outage(follower, (*device).freeze)},
	{"follower-frozen-30", "A follower's file system is frozen", instruments{Device: true}, 30, outage(follower, (*device).freeze)},
	{"leader-cold-reads", "The leader serves uncached reads at 300 ms an I/O", instruments{Device: true, SmallCache: true}, 10, coldReads},
}

// A deviceFault ends by itself after length. Its end function fails if the fault had no effect.
type deviceFault func(d *device, length time.Duration) (end func() error, err error)

// hang stops all reads, writes and flushes. It also starts a journal commit with the log's inode, as ext4 does every five
// seconds. Until then, a write to the log would only change the page cache.
func hang(d *device, length time.Duration) (func() error, error) {
	path, now := d.path(deviceLog), time.Now()
	logFile, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	touchErr := os.Chtimes(path, now, now)
	_, delayErr := d.delay(length, length)
	committed := make(chan error, 1)
	go func() { committed <- errors.Join(logFile.Sync(), logFile.Close()) }()
	end := func() error {
		delayed, err := d.heal()
		if err == nil && delayed.writes+delayed.reads == 0 {
			err = errors.New("the device received no I/O, so the fault had no effect")
		}
		return errors.Join(err, <-committed)
	}
	if err := errors.Join(touchErr, delayErr); err != nil {
		return nil, errors.Join(err, end())
	}
	return end, nil
}

// slowIO delays each read, write and flush.
func slowIO(d *device, length time.Duration) (func() error, error) {
	_, err := d.delay(slowIODelay, length)
	return func() error {
		delayed, err := d.heal()
		if err == nil && delayed.reads == 0 {
			err = errors.New("the device received no read, so every value was cached")
		}
		return err
	}, err
}

// outage measures a device that completes nothing.
func outage(r role, f deviceFault) func(*trial) error {
	return func(t *trial) error {
		return t.withLeases(func() error {
			member, err := t.measureHealthy(r)
			if err != nil {
				return err
			}
			slow, err := t.duringDeviceFault(f, member)
			if err != nil {
				return err
			}
			t.record("slowest put there, ms", slow.at(member).puts().ms(100), "150")
			t.record("slowest put elsewhere, ms", slow.except(member).puts().ms(100), "150")
			t.record("slowest get there, ms", slow.at(member).gets().ms(100), "")
			return nil
		})
	}
}

// coldReads measures whether requests that must wait for the leader's device delay those that need not.
func coldReads(t *trial) error {
	data, err := populate(t.cluster, coldKeys, func() []byte { return randomBytes(objectBytes) })
	if err != nil {
		return err
	}
	settle([]*cluster{t.cluster})
	// The gets of the load expect probeKey to have the latest revision.
	if err := t.putEverywhere(); err != nil {
		return err
	}
	return t.withLeases(func() error {
		member, err := t.measureHealthy(leader)
		if err != nil {
			return err
		}
		if err := t.members[member].evictData(); err != nil {
			return err
		}
		var slowestRead time.Duration
		slow, err := t.duringDeviceFault(slowIO, member, func(ctx context.Context) (err error) {
			slowestRead, err = t.readCold(ctx, member, data)
			return err
		})
		if err != nil {
			return err
		}
		t.record("slowest uncached get or comparison, ms", slowestRead.Seconds()*1e3, "")
		t.record("slowest put there, ms", slow.at(member).puts().ms(100), "")
		t.record("slowest put elsewhere, ms", slow.except(member).puts().ms(100), "150")
		return nil
	})
}

// withLeases holds short leases during a measurement, and then records the counts.
func (t *trial) withLeases(measure func() error) error {
	leases, err := holdShortLeases(t.connections)
	if err != nil {
		return err
	}
	if err := errors.Join(measure(), leases.finish()); err != nil {
		return err
	}
	t.record(fmt.Sprint("expired leases, of ", leasesPerMember*len(t.members)), float64(leases.expired.Load()), "0")
	t.record("failed renewals", float64(leases.failedRenewals.Load()), "")
	t.record("failed puts and gets", float64(t.retries), "")
	t.record("leader changes", t.leaderChanges(), "")
	return nil
}

// measureHealthy runs the light load without a fault, and returns the member that then has this role.
func (t *trial) measureHealthy(r role) (member int, err error) {
	healthy, err := t.run(warmUp + healthyLength)
	if err != nil {
		return 0, err
	}
	t.record("slowest put, healthy, ms", healthy.between(warmUp, warmUp+healthyLength).puts().ms(100), "")
	members, err := t.find(r)
	return members[0], errors.Join(err, t.resetCounts())
}

// duringDeviceFault runs the light load during the fault and its aftermath, and the other tasks during the fault.
// It fails if a serving thread of netsy blocks. A baseline is exempt, so that an older build can be measured.
func (t *trial) duringDeviceFault(f deviceFault, member int, tasks ...request) (probes, error) {
	m := t.members[member]
	var slowestStatus time.Duration
	tasks = append(tasks, func(ctx context.Context) (err error) {
		slowestStatus, err = t.monitor(ctx, member)
		return err
	})
	if t.name == "netsy" {
		tasks = append(tasks, func(ctx context.Context) error { return watchServingThreads(ctx, m.pid) })
	}
	end, err := f(m.device, t.length)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer time.AfterFunc(t.length, cancel).Stop()
	failures := make([]error, len(tasks))
	var running sync.WaitGroup
	for index, task := range tasks {
		running.Go(func() { failures[index] = task(ctx) })
	}
	slow, loadErr := t.run(t.length + aftermath)
	cancel()
	running.Wait()
	err = errors.Join(errors.Join(failures...), loadErr, end())
	if err == nil && t.name == "netsy" {
		err = m.device.awaitRefusalLine()
	}
	t.record("slowest status, metrics or health there, ms", slowestStatus.Seconds()*1e3, "")
	return slow, err
}
