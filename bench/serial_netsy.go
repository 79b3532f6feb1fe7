package main

import (
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

const (
	workerName = "netsy-serve"
	// Beyond this share of the workers' samples, truncated stacks would decide the result.
	truncatedShareMax = 0.1
)

// A frame of a client connection's task, mangled or not. If `serve` is inlined, the listener's task that awaits it remains.
var connectionFrame = regexp.MustCompile(`10connection5serve|connection::serve|transport8listener|transport::listener`)

// A stack that reaches its task or its thread shows whose it is, even if the rest is missing.
var rootFrame = regexp.MustCompile(`4task3raw4poll|task::raw::poll|thread_start`)

type threadID struct{ directory, name string }

// netsySections measures each dedicated thread by its clock, and the connection's task by its share of the workers' stacks.
func netsySections(_ *cluster, n node, length time.Duration, load func() error) (sections, error) {
	var stacks []string
	var before, after map[threadID]float64
	err := together(func() (err error) {
		stacks, err = recordStacks(n.PID, workerName, length)
		return err
	}, func() error {
		before = threadSeconds(n.PID)
		err := load()
		after = threadSeconds(n.PID)
		return err
	})
	if err != nil {
		return nil, err
	}
	used, workers := sections{}, 0.0
	for thread, seconds := range after {
		if seconds -= before[thread]; thread.name == workerName {
			workers += seconds
		} else {
			name := "thread " + thread.name
			used[name] = max(used[name], seconds)
		}
	}
	if workers == 0 {
		return nil, fmt.Errorf("/proc/%d/task/*/schedstat has no CPU time for threads named %s", n.PID, workerName)
	}
	share, err := connectionShare(stacks)
	used["connection's task"] = share * workers
	return used, err
}

// connectionShare counts a truncated stack as the connection's, so that a failure to unwind never favours netsy.
func connectionShare(stacks []string) (float64, error) {
	if !slices.ContainsFunc(stacks, connectionFrame.MatchString) {
		return 0, fmt.Errorf("none of %d stacks has a frame of transport::connection::serve: use a netsy with symbols, "+
			"or update connectionFrame", len(stacks))
	}
	if !slices.ContainsFunc(stacks, func(stack string) bool { return strings.Contains(stack, "[kernel") }) {
		return 0, errors.New("perf sampled no kernel code: run as root, or set kernel.perf_event_paranoid to 1")
	}
	var connection, truncated float64
	for _, stack := range stacks {
		if connectionFrame.MatchString(stack) {
			connection++
		} else if !rootFrame.MatchString(stack) {
			truncated++
		}
	}
	total := float64(len(stacks))
	log.Printf("  of %.0f stacks of the workers, %.0f are the connection's and %.0f are truncated", total, connection, truncated)
	if truncated > truncatedShareMax*total {
		return 0, fmt.Errorf("perf could not unwind %.0f of %.0f stacks: use a release build, or raise stackBytes", truncated, total)
	}
	return (connection + truncated) / total, nil
}

// threadSeconds returns the CPU time of each running thread.
func threadSeconds(pid int) map[threadID]float64 {
	seconds := map[threadID]float64{}
	directories, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
	for _, directory := range directories {
		name, _ := os.ReadFile(filepath.Join(directory, "comm"))
		statistics, _ := os.ReadFile(filepath.Join(directory, "schedstat"))
		var nanoseconds float64
		if _, err := fmt.Sscan(string(statistics), &nanoseconds); err == nil {
			seconds[threadID{directory, strings.TrimSpace(string(name))}] = nanoseconds / 1e9
		}
	}
	return seconds
}
