package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"
)

// A process of the Kubernetes control plane.
type process struct {
	name string
	args []string
	log  string
	// Told when it ends without having been told to.
	died func(error)

	command *exec.Cmd
	ending  *atomic.Bool
	// How it ended, readable once `over` is closed.
	ended error
	over  chan struct{}
}

func (p *process) start() error {
	log, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	command := exec.Command(p.args[0], p.args[1:]...)
	command.Dir = filepath.Dir(p.log)
	command.Stdout, command.Stderr = log, log
	// The kernel ends it with this program, however that ends.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		return err
	}
	ending, over := new(atomic.Bool), make(chan struct{})
	p.command, p.ending, p.over = command, ending, over
	go func() {
		p.ended = command.Wait()
		close(over)
		if !ending.Load() {
			p.died(fmt.Errorf("%s ended by itself (%v); its log: %s", p.name, p.ended, p.log))
		}
	}()
	return nil
}

// Sends the signal and waits for the end.
func (p *process) end(signal os.Signal, within time.Duration) error {
	p.ending.Store(true)
	if err := p.command.Process.Signal(signal); err != nil {
		return fmt.Errorf("%s: %w", p.name, err)
	}
	select {
	case <-p.over:
		return nil
	case <-time.After(within):
		return fmt.Errorf("%s still runs %s after %s; its log: %s", p.name, within, signal, p.log)
	}
}
