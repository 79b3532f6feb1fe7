package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	slowDelay     = 200 * time.Millisecond
	healthyLength = 2 * time.Second
	// Long enough to hide the noise in a healthy request's latency, and far below the election timeout.
	countedRoundTrip = 100 * time.Millisecond
	overloadClients  = 1000
)

// A slowRow is one condition. Each of its rounds gets a fresh cluster, because a leadership transfer delays the next.
type slowRow struct {
	name, title string
	instruments instruments
	// How long the condition lasts without -seconds.
	seconds float64
	measure func(*trial) error
}

var slowRows = []slowRow{
	{"leader-stalls", "Every 40th sync of the leader takes 2 s", instruments{Syncs: true}, 6, slowestRequests(leader)},
	{"follower-stalls", "Every 40th sync of a follower takes 2 s", instruments{Syncs: true}, 6, slowestRequests(follower)},
	{"leader-disk", "Every sync of the leader takes 200 ms", instruments{Syncs: true}, 5, medianRequests(leader)},
	{"follower-disk", "Every sync of a follower takes 200 ms", instruments{Syncs: true}, 5, medianRequests(follower)},
	{"leader-links", "The leader's links take 200 ms", instruments{Links: true}, 18, recovery(slowLinks(slowDelay))},
	{"leader-cpu", "The leader runs for 20 ms of every 200", instruments{}, 18, recovery((*member).throttle)},
	{"round-trips", "Healthy, at a follower", instruments{Links: true}, 1, roundTrips},
	{"all-disks", "Every sync of every member takes 200 ms", instruments{Syncs: true}, 15, equallySlow(slowSyncs)},
	{"all-links", "All links take 200 ms", instruments{Links: true}, 15, equallySlow(slowLinks(slowDelay))},
	{"all-overloaded", "All members share one core under 1,000 writers", instruments{OneCore: true}, 15, overloaded},
}

// A fault slows a member down until the returned function is called.
type fault func(*member) (heal func())

var slowSyncs, stallingSyncs = delaySyncs(slowDelay, 1), delaySyncs(2*time.Second, 40)

func delaySyncs(delay time.Duration, period int) fault {
	return func(m *member) func() {
		m.disk.fault.Store(&syncFault{delay, period})
		return func() { m.disk.fault.Store(nil) }
	}
}

func slowLinks(roundTrip time.Duration) fault {
	return func(m *member) func() {
		m.link.setRoundTrip(roundTrip)
		return func() { m.link.setRoundTrip(0) }
	}
}

// A role selects members by their distance from the leader in the list of nodes.
type role []int

var leader, follower, everyone = role{0}, role{1}, role{0, 1, 2}

// A trial is one product's turn in one round.
type trial struct {
	*slowCluster
	*prober
	instruments instruments
	length      time.Duration
	readings    []reading
}

// A reading is one line of the table. The target is netsy's upper limit, if it has one.
type reading struct {
	measure, target string
	value           float64
}

func (t *trial) record(measure string, value float64, target string) {
	t.readings = append(t.readings, reading{measure, target, value})
}

// find returns the indexes of the members that now have this role.
func (t *trial) find(r role) (indexes []int, err error) {
	primary, err := t.command("primary")
	for _, distance := range r {
		indexes = append(indexes, (slices.Index(t.pids, primary.PID)+distance)%len(t.pids))
	}
	return indexes, err
}

// during runs the load while these members have the fault. The fault lasts until the load's last response.
func (t *trial) during(f fault, members []int, load func() error) error {
	if err := t.resetCounts(); err != nil {
		return err
	}
	for _, index := range members {
		defer f(t.members[index])()
	}
	if err := load(); err != nil {
		return err
	}
	for _, index := range members {
		if t.instruments.Syncs && t.members[index].disk.delayed.Load() == 0 {
			return fmt.Errorf("member %d synced nothing in its data directory, so the fault had no effect", index+1)
		}
	}
	return nil
}

// compare runs the light load without the fault and then with it. It also returns the first member that had the fault.
func (t *trial) compare(r role, f fault) (healthy, slow probes, member int, err error) {
	if healthy, err = t.run(warmUp + healthyLength); err != nil {
		return nil, nil, 0, err
	}
	members, err := t.find(r)
	if err == nil {
		err = t.during(f, members, func() (err error) { slow, err = t.run(t.length); return err })
	}
	return healthy.between(warmUp, warmUp+healthyLength), slow, members[0], err
}

func (t *trial) recordCounts(changesTarget string) {
	t.record("leader changes", t.leaderChanges(), changesTarget)
	t.record("retried requests", float64(t.retries), "")
}

// recordMedian compares two medians of the same kind of request at the same members.
func (t *trial) recordMedian(requests string, healthy, slow probes) {
	t.record("median "+requests+", healthy, ms", healthy.ms(50), "")
	t.record("median "+requests+", ms", slow.ms(50), "")
	t.record("median "+requests+", × healthy", slow.ms(50)/healthy.ms(50), fmt.Sprint(recoveredFactor))
}

func slowestRequests(r role) func(*trial) error {
	return func(t *trial) error {
		healthy, slow, member, err := t.compare(r, stallingSyncs)
		if err != nil {
			return err
		}
		t.record("slowest request, healthy, ms", healthy.ms(100), "")
		t.record("slowest put there, ms", slow.at(member).puts().ms(100), "150")
		t.record("slowest get there, ms", slow.at(member).gets().ms(100), "150")
		t.record("slowest put elsewhere, ms", slow.except(member).puts().ms(100), "150")
		t.record("stalled syncs", float64(t.members[member].disk.delayed.Load()), "")
		t.recordCounts("")
		return nil
	}
}

func medianRequests(r role) func(*trial) error {
	return func(t *trial) error {
		healthy, slow, member, err := t.compare(r, slowSyncs)
		if err != nil {
			return err
		}
		t.recordMedian("put there", healthy.at(member).puts(), slow.at(member).puts())
		t.recordMedian("get there", healthy.at(member).gets(), slow.at(member).gets())
		t.recordMedian("put elsewhere", healthy.except(member).puts(), slow.except(member).puts())
		t.recordCounts("")
		return nil
	}
}

// recovery measures a fault that only another leader can avoid.
func recovery(f fault) func(*trial) error {
	return func(t *trial) error {
		healthy, slow, member, err := t.compare(leader, f)
		if err != nil {
			return err
		}
		healthy, slow = healthy.except(member).puts(), slow.except(member).puts()
		t.record("median put elsewhere in the first second, ms", slow.between(0, time.Second).ms(50), "")
		// The end of the load shows where the latency has settled.
		t.recordMedian("put elsewhere", healthy, slow.between(t.length-healthyLength, t.length))
		t.record("time until the median recovered, s", slow.recoverySeconds(healthy.ms(50), t.length), "15")
		t.recordCounts("")
		return nil
	}
}

// roundTrips divides the latency that a delay on all links adds to a lone request by that delay.
func roundTrips(t *trial) error {
	members, err := t.find(follower)
	if err != nil {
		return err
	}
	renew, err := grantLease(t.cluster, t.connections[members[0]])
	if err != nil {
		return err
	}
	for _, r := range []struct {
		name, target string
		send         request
	}{
		{"linearizable get", "1", func(ctx context.Context) error { return t.get(ctx, members[0]) }},
		{"keep-alive", "1", renew},
		{"put", "", func(ctx context.Context) error { return t.put(ctx, members[0]) }},
	} {
		alone := workload{clients: []request{r.send}}
		healthy, err := alone.run(t.length / 4)
		if err != nil {
			return err
		}
		var delayed []time.Duration
		load := func() (err error) { delayed, err = alone.run(t.length); return err }
		if err := t.during(slowLinks(countedRoundTrip), everyone, load); err != nil {
			return err
		}
		if t.leaderChanges() > 0 {
			return errors.New("the leader changed, so the member may no longer be a follower")
		}
		addedMs := percentileMs(delayed, 50) - percentileMs(healthy, 50)
		t.record("round trips of a "+r.name, addedMs/float64(countedRoundTrip.Milliseconds()), r.target)
	}
	return nil
}

func equallySlow(f fault) func(*trial) error {
	return func(t *trial) error {
		_, slow, _, err := t.compare(everyone, f)
		if err != nil {
			return err
		}
		t.record("median put, ms", slow.puts().ms(50), "")
		t.recordCounts("0")
		return nil
	}
}

// overloaded spreads the writers evenly. Each sends its next put after the previous response.
func overloaded(t *trial) error {
	var load workload
	for client := range overloadClients {
		load.clients = append(load.clients, func(ctx context.Context) error { return t.put(ctx, client%len(t.members)) })
	}
	if err := t.resetCounts(); err != nil {
		return err
	}
	start, before := time.Now(), cpuSeconds(t.pids)
	latencies, err := load.run(t.length)
	if err != nil {
		return err
	}
	t.record("share of the core that the members used, %", 100*(cpuSeconds(t.pids)-before)/time.Since(start).Seconds(), "")
	t.record("median put, ms", percentileMs(latencies, 50), "")
	t.recordCounts("0")
	return nil
}
