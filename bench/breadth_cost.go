package main

import (
	"bytes"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// How long the servers must be idle before an operation starts.
	startWindow = 50 * time.Millisecond
	// A write ends once the servers have been idle for this long. etcd commits to its database every 100 ms.
	writeWindow = 250 * time.Millisecond
	// The same for work that the servers do in steps with pauses.
	backgroundWindow  = 500 * time.Millisecond
	commandPollPeriod = 5 * time.Millisecond
)

// measureReads records the mean cost of count requests, until the last response.
func (s *stage) measureReads(count int, send func(index int) error) error {
	return s.measure(count, 0, send)
}

// measureOnce records the cost of an operation, until the servers have been idle for the window.
func (s *stage) measureOnce(window time.Duration, operation func() error) error {
	return s.measure(1, window, func(int) error { return operation() })
}

// measure records the mean CPU time of count steps, and the peak memory. It includes nodes that a step starts.
func (s *stage) measure(count int, window time.Duration, step func(index int) error) error {
	awaitIdle(s.pids, startWindow)
	s.commandSeconds = 0
	s.commandPeakMiB = 0
	resetErr := resetPeaks(s.pids)
	residentMiB, residentErr := memoryMiBOf(s.pids, "VmRSS")
	if err := errors.Join(resetErr, residentErr); err != nil {
		return err
	}

	start := monotonicSeconds()
	before := cpuSeconds(s.pids)
	for i := range count {
		if err := step(i); err != nil {
			return err
		}
	}
	if window > 0 {
		awaitIdle(s.pids, window)
	}
	spentMs := 1e3 * (cpuSeconds(s.pids) - before + s.commandSeconds) / float64(count)
	end := monotonicSeconds()

	peakMiB, err := memoryMiBOf(s.pids, "VmHWM")
	peakMiB = max(peakMiB, s.commandPeakMiB)
	s.outcome.sample = sample{OperationMs: spentMs, PeakMiB: peakMiB, RiseMiB: max(0, peakMiB-residentMiB)}
	log.Printf("%s: %s, size %d: %s ms of CPU, pids %v, time %.6f,%.6f", s.job.label(), s.name, s.size, number(spentMs), s.pids, start, end)
	return err
}

// note adds a line to the second table.
func (s *stage) note(measure, target string, value float64) {
	s.outcome.readings = append(s.outcome.readings, reading{measure, target, value})
}

// runCommand runs a program as a part of the measured operation.
func (s *stage) runCommand(program string, arguments ...string) error {
	var output bytes.Buffer
	command := exec.CommandContext(s.ctx, program, arguments...)
	command.Stdout = &output
	command.Stderr = &output
	if err := command.Start(); err != nil {
		return err
	}

	// The peak in the exit status would be at least this process's. The field disappears when the command exits.
	for {
		peakMiB, err := memoryMiBOf([]int{command.Process.Pid}, "VmHWM")
		if err != nil {
			break
		}
		s.commandPeakMiB = max(s.commandPeakMiB, peakMiB)
		time.Sleep(commandPollPeriod)
	}
	if err := command.Wait(); err != nil {
		return fmt.Errorf("%s: %w: %s", command, err, &output)
	}
	s.commandSeconds += (command.ProcessState.UserTime() + command.ProcessState.SystemTime()).Seconds()
	return nil
}

// resetPeaks lowers each process's VmHWM to its resident memory. See proc_pid_clear_refs(5).
func resetPeaks(pids []int) (failures error) {
	for _, pid := range pids {
		failures = errors.Join(failures, os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0))
	}
	return failures
}

// memoryMiBOf sums a field of the processes' status files.
func memoryMiBOf(pids []int, field string) (total float64, failures error) {
	for _, pid := range pids {
		kib, err := node{PID: pid}.proc("status", field)
		total += kib / 1024
		failures = errors.Join(failures, err)
	}
	return total, failures
}

// monotonicSeconds reads the clock of `perf record -k monotonic`.
func monotonicSeconds() float64 {
	var clock unix.Timespec
	unix.ClockGettime(unix.CLOCK_MONOTONIC, &clock)
	return float64(clock.Nano()) / 1e9
}
