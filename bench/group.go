package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	groupSize = 3
	// Much longer than a replacement takes, so that replacements do not depend on it.
	deregistrationTimeout = 30 * time.Second
	readyPollInterval     = 5 * time.Millisecond
	// The status costs a request to each peer.
	statusPollInterval = 100 * time.Millisecond
)

var statusClient = http.Client{Timeout: 10 * time.Second}

// A group is a cluster whose machines are replaced, as in an auto-scaling group. The harness has a fixed set of nodes, so
// the group starts its own processes.
type group struct {
	name, program, dir string
	// The machines that were ever added.
	added int

	// Only one goroutine changes machines. The others read it under this lock.
	lock sync.Mutex
	// Oldest first.
	machines []*machine
}

// A machine has its own node ID, loopback address and data directory.
type machine struct {
	node
	peerURL   string
	arguments []string
	client    *clientv3.Client
	process   *os.Process
	exited    chan struct{}
}

// A listedNode is an element of `nodes` in /status.
type listedNode struct {
	Name           string
	Voter, Stopped bool
}

// start creates a cluster in a new directory.
func (g *group) start() error {
	bucket := filepath.Join(g.dir, "bucket")
	settings := map[string]any{
		"cluster_id":                     "bench",
		"storage":                        map[string]any{"provider": "file", "path": bucket},
		"elector.deregistration_timeout": deregistrationTimeout.String(),
	}
	if err := json.Unmarshal([]byte(*config), &settings); err != nil {
		return fmt.Errorf("-config: %w", err)
	}
	text, _ := json.Marshal(settings)
	if err := errors.Join(os.MkdirAll(bucket, 0o755), os.WriteFile(g.configFile(), text, 0o644)); err != nil {
		return err
	}

	for range groupSize {
		if _, err := g.add(); err != nil {
			return err
		}
	}
	return g.awaitVoters()
}

func (g *group) configFile() string { return filepath.Join(g.dir, "config.json") }

// add starts a new machine, and does not wait for it.
func (g *group) add() (*machine, error) {
	g.added++
	ip := net.IPv4(127, 1, byte(g.added/250), byte(g.added%250+1))
	m, err := newMachine(fmt.Sprint("m", g.added), ip, g.dir, g.configFile())
	if err != nil {
		return nil, err
	}
	if err := m.start(g.program); err != nil {
		return nil, err
	}

	g.lock.Lock()
	defer g.lock.Unlock()
	g.machines = append(g.machines, m)
	return m, nil
}

// remove ends a machine with the signal, and deletes its data directory.
func (g *group) remove(m *machine, signal syscall.Signal) error {
	if err := m.stop(signal); err != nil {
		return err
	}

	g.lock.Lock()
	g.machines = slices.DeleteFunc(g.machines, func(other *machine) bool { return other == m })
	g.lock.Unlock()

	if m.client != nil {
		m.client.Close()
	}
	return os.RemoveAll(m.Data)
}

// restartEach restarts one node after the other with its data directory.
func (g *group) restartEach() error {
	for _, m := range g.machines {
		if err := m.stop(syscall.SIGTERM); err != nil {
			return err
		}
		if err := m.start(g.program); err != nil {
			return err
		}
		if err := g.awaitVoters(); err != nil {
			return err
		}
	}
	return nil
}

func (g *group) close() {
	for _, m := range g.machines {
		m.stop(syscall.SIGKILL)
	}
}

// anyClient returns the client of a random machine, or nil if that machine has not been ready yet.
func (g *group) anyClient() *clientv3.Client {
	g.lock.Lock()
	defer g.lock.Unlock()
	return g.machines[rand.N(len(g.machines))].client
}

// asCluster returns the running machines in the form that populate and settle take. The caller closes it.
func (g *group) asCluster() *cluster {
	c := &cluster{}
	for _, m := range g.machines {
		c.urls = append(c.urls, m.URL)
		c.pids = append(c.pids, m.PID)
	}
	return c
}

// awaitReady waits for a machine's /readyz, and then connects its client.
func (g *group) awaitReady(m *machine) error {
	if err := g.await(readyPollInterval, m.checkReady); err != nil {
		return err
	}
	if m.client != nil {
		return nil
	}

	client, err := clientv3.New(clientv3.Config{Endpoints: []string{m.URL}, MaxUnaryRetries: 1, Logger: zap.NewNop()})
	g.lock.Lock()
	defer g.lock.Unlock()
	m.client = client
	return err
}

// awaitVoters waits until every machine is ready, and lists exactly the running machines as voters.
func (g *group) awaitVoters() error {
	for _, m := range g.machines {
		if err := g.awaitReady(m); err != nil {
			return err
		}
	}
	return g.awaitOnlyRunning("voters", func(n listedNode) bool { return n.Voter })
}

// awaitDeregistrations waits until the cluster has given up on every killed machine.
func (g *group) awaitDeregistrations() error {
	return g.awaitOnlyRunning("nodes that have not stopped", func(n listedNode) bool { return !n.Stopped })
}

// awaitOnlyRunning waits until, in the status of every machine, exactly the running machines match.
func (g *group) awaitOnlyRunning(what string, matches func(listedNode) bool) error {
	var running []string
	for _, m := range g.machines {
		running = append(running, m.Name)
	}
	slices.Sort(running)

	return g.await(statusPollInterval, func() error {
		for _, m := range g.machines {
			listed, err := m.listedNames(matches)
			if err != nil {
				return err
			}
			if !slices.Equal(listed, running) {
				return fmt.Errorf("%s lists the %s as %v, but %v are running", m.Name, what, listed, running)
			}
		}
		return nil
	})
}

// await repeats check until it succeeds. It fails after startTimeout, or once a machine has exited.
func (g *group) await(interval time.Duration, check func() error) error {
	for start := time.Now(); ; time.Sleep(interval) {
		for _, m := range g.machines {
			if err := m.checkRunning(); err != nil {
				return err
			}
		}

		err := check()
		if err == nil {
			return nil
		}
		if time.Since(start) > startTimeout {
			return fmt.Errorf("after %s: %w", startTimeout, err)
		}
	}
}

// total adds up a value of each machine.
func (g *group) total(value func(node) (float64, error)) (sum float64, failures error) {
	for _, m := range g.machines {
		one, err := value(m.node)
		sum += one
		failures = errors.Join(failures, m.checkRunning(), err)
	}
	return sum, failures
}

func freeAddresses(ip net.IP, count int) (addresses []string, err error) {
	for range count {
		listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: ip})
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses, nil
}

// newMachine returns a netsy node that has not started yet, with its data directory and log in dir.
func newMachine(name string, ip net.IP, dir, configFile string) (*machine, error) {
	addresses, err := freeAddresses(ip, 3)
	if err != nil {
		return nil, err
	}

	data := filepath.Join(dir, name)
	m := &machine{node: node{Name: name, URL: "http://" + addresses[0], Health: addresses[2], Log: data + ".log", Data: data}}
	m.peerURL = "http://" + addresses[1]
	m.arguments = []string{"server", "--config", configFile, "--node-id", name, "--data-dir", data, "--insecure-loopback-only",
		"--bind-client", addresses[0], "--bind-peer", addresses[1], "--bind-health", addresses[2]}
	return m, nil
}

func (m *machine) start(program string) error {
	output, err := os.OpenFile(m.Log, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer output.Close()

	command := exec.Command(program, m.arguments...)
	command.Stdout = output
	command.Stderr = output
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		return err
	}

	exited := make(chan struct{})
	go func() {
		command.Wait()
		close(exited)
	}()
	m.process = command.Process
	m.PID = command.Process.Pid
	m.exited = exited
	return nil
}

// stop sends the signal, and waits for the process to exit.
func (m *machine) stop(signal syscall.Signal) error {
	if err := errors.Join(m.checkRunning(), m.process.Signal(signal)); err != nil {
		return err
	}

	select {
	case <-m.exited:
		return nil
	case <-time.After(startTimeout):
		return fmt.Errorf("%s has not exited %s after the signal %q: see %s", m.Name, startTimeout, signal, m.Log)
	}
}

func (m *machine) checkRunning() error {
	select {
	case <-m.exited:
		return fmt.Errorf("%s has exited: see %s", m.Name, m.Log)
	default:
		return nil
	}
}

func (m *machine) checkReady() error {
	response, err := statusClient.Get(m.URL + "/readyz")
	if err != nil {
		return err
	}
	defer response.Body.Close()

	text, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s is not ready: %s", m.Name, text)
	}
	return err
}

// listedNames returns the sorted names of the matching nodes in the machine's /status.
func (m *machine) listedNames(matches func(listedNode) bool) (names []string, err error) {
	response, err := statusClient.Get(m.URL + "/status")
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	var status struct{ Nodes []listedNode }
	if err := json.NewDecoder(response.Body).Decode(&status); err != nil {
		return nil, fmt.Errorf("the status of %s: %w", m.Name, err)
	}
	for _, n := range status.Nodes {
		if matches(n) {
			names = append(names, n.Name)
		}
	}
	slices.Sort(names)
	return names, nil
}
