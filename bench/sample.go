package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	warmUp        = time.Second
	drainTimeout  = 30 * time.Second
	settleTimeout = 2 * time.Minute
	idleCoresMax  = 0.1
)

// A request sends one request and validates the response. Each is called by one goroutine, so it can keep state.
type request func(context.Context) error

type workload struct {
	clients []request
	// Requests per second over all clients. With 0, each client sends its next request after the previous response.
	rate int
	// Processes that belong to the load generator, apart from this one.
	helpers []int
	// If set, returns the latencies to report instead of those that the clients saw.
	latencies func(from, to time.Time, requests int) ([]time.Duration, error)
	// If set, takes the sample instead of the clients.
	takeSample func() (sample, error)
}

// A sample is one product's result in one round.
type sample struct {
	PerSecond, MeanMs, P50Ms, P99Ms float64
	// CPU time per second.
	ServerCores, ClientCores float64
	// Voluntary context switches of the servers.
	SleepsPerRequest float64
	// The share of the machine that neither the servers nor the load generator used, and that was not idle.
	OtherPercent float64
	// Successful requests of the neighbour, in the rows that have one.
	NeighbourPerSecond float64 `json:",omitempty"`
	// What the server passed to write calls per request, in the compaction row.
	WrittenKB float64 `json:",omitempty"`
	// What one node wrote to its disk per request, in the txn-paced row.
	DiskKB float64 `json:",omitempty"`
	// The CPU time per request of the leader's busiest serial section, in the serial rows.
	SerialMicros float64 `json:",omitempty"`
	// memory-20k and memory-100k set this, LoadPeakMiB and AnonymousMiB.
	ResidentMiB float64 `json:",omitempty"`
	// The memory row sets these, and no others.
	RestartSeconds, LoadPeakMiB, RestartPeakMiB, AnonymousMiB float64 `json:",omitempty"`
	// -breadth sets these, and no others. The rise is the peak minus the resident memory before the operation.
	OperationMs, PeakMiB, RiseMiB float64 `json:",omitempty"`
}

func takeSample(c *cluster, w workload, length time.Duration) (sample, error) {
	if w.takeSample != nil {
		return w.takeSample()
	}
	if _, err := w.run(warmUp); err != nil {
		return sample{}, err
	}
	s, _, err := sampleLoad(c, w, length)
	return s, err
}

// sampleLoad applies the load without a warm-up, and also returns the number of requests.
func sampleLoad(c *cluster, w workload, length time.Duration) (sample, float64, error) {
	generator := append([]int{os.Getpid()}, w.helpers...)
	sleepsBefore := threadSleeps(c.pids)
	_, idleBefore := idleSeconds()
	start, serverBefore, clientBefore := time.Now(), cpuSeconds(c.pids), cpuSeconds(generator)
	latencies, err := w.run(length)
	end, server, client := time.Now(), cpuSeconds(c.pids)-serverBefore, cpuSeconds(generator)-clientBefore
	cores, idle := idleSeconds()
	elapsed := end.Sub(start).Seconds()
	requests := float64(len(latencies))
	s := sample{PerSecond: requests / elapsed, ServerCores: server / elapsed, ClientCores: client / elapsed}
	s.OtherPercent = max(0, 100-100*(idle-idleBefore+server+client)/(cores*elapsed))
	for thread, sleeps := range threadSleeps(c.pids) {
		s.SleepsPerRequest += (sleeps - sleepsBefore[thread]) / requests
	}
	if err == nil && w.latencies != nil {
		latencies, err = w.latencies(start, end, len(latencies))
	}
	if err != nil {
		return sample{}, 0, err
	}
	s.P50Ms, s.P99Ms = percentileMs(latencies, 50), percentileMs(latencies, 99)
	for _, latency := range latencies {
		s.MeanMs += latency.Seconds() * 1e3 / float64(len(latencies))
	}
	return s, requests, nil
}

// percentileMs sorts the latencies.
func percentileMs(latencies []time.Duration, percent int) float64 {
	slices.Sort(latencies)
	return latencies[(len(latencies)-1)*percent/100].Seconds() * 1e3
}

// run applies the load and returns the latency of every request, or the first error.
func (w workload) run(length time.Duration) ([]time.Duration, error) {
	start := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), length+drainTimeout)
	defer cancel()
	next := func() (time.Time, bool) { return time.Now(), time.Since(start) < length }
	if w.rate > 0 {
		// Latency counts from the scheduled time, so a stall also counts against the requests that it delays.
		schedule := pace(ctx, start, w.rate, int(length.Seconds()*float64(w.rate)))
		next = func() (time.Time, bool) { due, ok := <-schedule; return due, ok }
	}
	latencies := make([][]time.Duration, len(w.clients))
	err := parallel(ctx, len(w.clients), func(ctx context.Context, client int) error {
		for due, ok := next(); ok; due, ok = next() {
			if err := w.clients[client](ctx); err != nil {
				return err
			}
			latencies[client] = append(latencies[client], time.Since(due))
		}
		return nil
	})
	return slices.Concat(latencies...), err
}

// pace delivers count evenly spaced times, each when it is due.
func pace(ctx context.Context, start time.Time, rate, count int) <-chan time.Time {
	schedule := make(chan time.Time, count)
	go func() {
		defer close(schedule)
		for i := 1; i <= count && ctx.Err() == nil; i++ {
			due := start.Add(time.Duration(i) * time.Second / time.Duration(rate))
			// time.Sleep can be a millisecond late, which is as long as a request takes.
			for wait := time.Until(due); wait > 0; wait = time.Until(due) {
				unix.Nanosleep(new(unix.NsecToTimespec(wait.Nanoseconds())), nil)
			}
			schedule <- due
		}
	}()
	return schedule
}

// parallel runs count tasks. The first error cancels the others and is returned.
func parallel(ctx context.Context, count int, task func(context.Context, int) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var tasks sync.WaitGroup
	for i := range count {
		tasks.Go(func() {
			if err := task(ctx, i); err != nil {
				cancel(err)
			}
		})
	}
	tasks.Wait()
	return context.Cause(ctx)
}

// settle waits for background work, such as snapshots and writeback, so that it does not slow the next measurement.
func settle(clusters []*cluster) {
	var pids []int
	for _, c := range clusters {
		pids = append(pids, c.pids...)
	}
	awaitIdle(pids, time.Second)
	unix.Sync()
}

// awaitIdle returns after the first window in which the processes have been idle.
func awaitIdle(pids []int, window time.Duration) {
	for start := time.Now(); time.Since(start) < settleTimeout; {
		before := cpuSeconds(pids)
		time.Sleep(window)
		if cpuSeconds(pids)-before < idleCoresMax*window.Seconds() {
			return
		}
	}
	log.Printf("warning: the servers are still busy after %s without load", settleTimeout)
}

// cpuSeconds sums the processes' CPU clocks, which count nanoseconds and include threads that have exited.
func cpuSeconds(pids []int) (total float64) {
	for _, pid := range pids {
		var clock unix.Timespec
		// The ID is that of clock_getcpuclockid(3). The call fails only after an exit, which fails the row anyway.
		unix.ClockGettime(int32(^pid<<3|2), &clock)
		total += float64(clock.Nano()) / 1e9
	}
	return total
}

// idleSeconds returns the machine's cores and their idle time. The kernel measures idle time but only samples busy time.
func idleSeconds() (cores, idle float64) {
	text, readErr := os.ReadFile("/proc/stat")
	var busy, ioWait float64
	_, scanErr := fmt.Sscanf(string(text), "cpu %f %f %f %f %f", &busy, &busy, &busy, &idle, &ioWait)
	if err := errors.Join(readErr, scanErr); err != nil {
		log.Fatalf("read /proc/stat: %v", err)
	}
	return float64(strings.Count(string(text), "\ncpu")), (idle + ioWait) / 100
}
