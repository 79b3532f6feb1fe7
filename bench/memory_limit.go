package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
)

var memoryCgroup = regexp.MustCompile(`(?m)^\d+:memory:(.*)$`)

// limitMemory moves the nodes, and the harness that restarts them, into a new cgroup below this process's own.
func (c *cluster) limitMemory(limitBytes uint64) error {
	const remedy = "-memory-mib needs root and cgroup v1: use -page-cache-mib instead"
	cgroups, _ := os.ReadFile("/proc/self/cgroup")
	own := memoryCgroup.FindSubmatch(cgroups)
	if own == nil {
		return errors.New(remedy)
	}
	group, err := os.MkdirTemp(filepath.Join("/sys/fs/cgroup/memory", string(own[1])), "netsy-bench-")
	if err != nil {
		return fmt.Errorf("%s: %w", remedy, err)
	}
	// It runs last, when the processes have exited.
	c.cleanups = slices.Insert(c.cleanups, 0, func() { os.Remove(group) })
	set := func(file string, value any) {
		err = errors.Join(err, os.WriteFile(filepath.Join(group, file), fmt.Append(nil, value), 0))
	}
	set("memory.limit_in_bytes", limitBytes)
	for _, pid := range append([]int{c.harnessPID}, c.pids...) {
		set("cgroup.procs", pid)
	}
	return err
}
