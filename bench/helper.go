package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"
)

const (
	// With this variable, the benchmark's binary runs the helper that it names.
	helperVariable = "BENCH_HELPER"
	// The descriptor of the first file that a helper inherits.
	helperFirstFile = 3
)

// A helper is a process that ends a fault even if the benchmark is killed. It has its own session, so a signal to the
// benchmark's process group misses it, and the end of its standard input tells it to end the fault.
type helper struct {
	name    string
	command *exec.Cmd
	input   io.WriteCloser
	output  *bufio.Reader
}

func init() {
	name, isHelper := os.LookupEnv(helperVariable)
	if !isHelper {
		return
	}
	signal.Ignore(syscall.SIGHUP, syscall.SIGINT, syscall.SIGPIPE, syscall.SIGTERM)
	err := errors.New("no such helper")
	switch name {
	case "device":
		err = serveBlocks()
	case "freeze":
		err = holdFrozen()
	}
	if err != nil {
		log.Fatalf("%s helper: %v", name, err)
	}
	os.Exit(0)
}

func startHelper(name string, files ...*os.File) (*helper, error) {
	// This path still works after a build has replaced the binary.
	command := exec.Command("/proc/self/exe")
	command.Args = []string{"bench-" + name}
	command.Env = append(os.Environ(), helperVariable+"="+name)
	command.Stderr = os.Stderr
	command.ExtraFiles = files
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	input, inputErr := command.StdinPipe()
	output, outputErr := command.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, command.Start()); err != nil {
		return nil, fmt.Errorf("start the %s helper: %w", name, err)
	}
	return &helper{name, command, input, bufio.NewReader(output)}, nil
}

// call sends a line of integers, and scans the line that the helper responds with.
func (h *helper) call(request []any, response ...any) error {
	_, err := fmt.Fprintln(h.input, request...)
	if err == nil {
		_, err = fmt.Fscanln(h.output, response...)
	}
	if err != nil {
		return fmt.Errorf("the %s helper did not respond: %w", h.name, err)
	}
	return nil
}

// finish closes the helper's input and waits for its exit.
func (h *helper) finish() error {
	h.input.Close()
	exited := make(chan error, 1)
	go func() { exited <- h.command.Wait() }()
	select {
	case err := <-exited:
		if err != nil {
			return fmt.Errorf("the %s helper: %w", h.name, err)
		}
		return nil
	case <-time.After(drainTimeout):
		return fmt.Errorf("the %s helper, pid %d, has not exited after %s", h.name, h.command.Process.Pid, drainTimeout)
	}
}
