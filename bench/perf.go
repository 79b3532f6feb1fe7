package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

const (
	samplesPerSecond = 499
	// perf copies this much of the stack for each sample, because release builds have no frame pointers.
	stackBytes = 32 << 10
)

func findPerf() error {
	if _, err := exec.LookPath("perf"); err != nil {
		return errors.New("perf is not in PATH: install it (Debian's linux-perf)")
	}
	return nil
}

// recordStacks samples the process, and returns the stacks of the threads with that name. Each has one frame per line.
func recordStacks(pid int, thread string, length time.Duration) (stacks []string, err error) {
	directory, err := os.MkdirTemp("", "bench-perf")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(directory)
	file := filepath.Join(directory, "perf.data")
	_, err = perf("record", "--output", file, "--event=cpu-clock", fmt.Sprint("--freq=", samplesPerSecond),
		fmt.Sprint("--call-graph=dwarf,", stackBytes), "--mmap-pages=2M", "--no-buildid", "--no-buildid-cache", "--no-bpf-event",
		fmt.Sprint("--pid=", pid), "--", "sleep", fmt.Sprint(length.Seconds()))
	if err != nil {
		return nil, err
	}
	text, err := perf("script", "--input", file, "--fields=comm,ip,sym,dso", "--no-inline", "--max-stack=512")
	for stack := range strings.SplitSeq(text, "\n\n") {
		if name, frames, _ := strings.Cut(strings.TrimSpace(stack), "\n"); strings.TrimSpace(name) == thread {
			stacks = append(stacks, frames)
		}
	}
	return stacks, err
}

func perf(args ...string) (string, error) {
	var messages bytes.Buffer
	command := exec.Command("perf", args...)
	command.Stderr = &messages
	output, err := command.Output()
	if err != nil {
		return "", fmt.Errorf("perf %s: %w: %s", args[0], err, &messages)
	}
	return string(output), nil
}
