package main

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// With this variable, the benchmark's binary prepares its process as a member, and then executes the server.
	memberVariable = "BENCH_MEMBER"
	// A member with a proxy listens here, and leaves the same port of its advertised address to the proxy.
	proxiedHost = "127.0.0.2"
	// How long a paused member runs in each period.
	runSlice, pausePeriod = 20 * time.Millisecond, 200 * time.Millisecond
)

// Instruments are what a row needs to slow its members down. Each costs some time even without a fault.
type instruments struct{ Syncs, Links, OneCore, Device, SmallCache bool }

// memberSettings are the value of memberVariable.
type memberSettings struct {
	instruments
	Program, Socket string
}

// A registration is a member's message to the benchmark. With Syncs, it carries the descriptor that reports them.
// With Device, the response carries the mount.
type registration struct {
	PID        int
	Peer, Data string
}

// A member is a server process whose disk and peer links can be slowed down.
type member struct {
	pid     int
	dataDir string
	disk    disk
	link    link
	// Nil without that instrument.
	device *device
}

// A slowCluster has three members that take etcd's flags.
type slowCluster struct {
	*cluster
	// In the order of Nodes.
	members    []*member
	hasDevices bool

	lock       sync.Mutex
	registered []*member
}

// This runs on the main thread. Another thread's exec would lose the signal with which the harness's exit kills its nodes.
func init() {
	if text, isMember := os.LookupEnv(memberVariable); isMember {
		log.Fatalf("start a member: %v", becomeMember(text))
	}
}

// becomeMember returns only if it fails.
func becomeMember(text string) error {
	var settings memberSettings
	if err := json.Unmarshal([]byte(text), &settings); err != nil {
		return fmt.Errorf("%s: %w", memberVariable, err)
	}
	args, self := append([]string{settings.Program}, os.Args[1:]...), registration{PID: os.Getpid()}
	for i, arg := range args {
		if path, found := strings.CutPrefix(arg, "--data-dir="); found {
			self.Data = path
		}
		if address, found := strings.CutPrefix(arg, "--listen-peer-urls=http://"); found && settings.Links {
			self.Peer, args[i] = address, "--listen-peer-urls=http://"+behindProxy(address)
		}
	}
	var rights []byte
	if settings.Syncs {
		listener, err := interceptSyncs()
		if err != nil {
			return err
		}
		rights = unix.UnixRights(listener)
	}
	if settings.OneCore {
		if err := useOneCore(); err != nil {
			return err
		}
	}
	if settings.SmallCache {
		if err := useSmallCache(); err != nil {
			return err
		}
	}
	connection, err := net.DialUnix("unixpacket", nil, &net.UnixAddr{Name: settings.Socket})
	if err != nil {
		return err
	}
	message, _ := json.Marshal(self)
	if _, _, err := connection.WriteMsgUnix(message, rights, nil); err != nil {
		return err
	}
	_, mounts, err := receive(connection)
	if err != nil {
		return fmt.Errorf("the benchmark refused it: %w", err)
	}
	if settings.Device {
		if err := moveOntoDevice(mounts[0], self.Data); err != nil {
			return err
		}
	}
	return errors.Join(os.Unsetenv(memberVariable), unix.Exec(settings.Program, args, os.Environ()))
}

// receive returns one message and the descriptor that it may carry, which closes on exec.
func receive(connection *net.UnixConn) (message []byte, descriptors []int, err error) {
	message, control := make([]byte, 2*unix.PathMax), make([]byte, unix.CmsgSpace(4))
	messageBytes, controlBytes, _, _, err := connection.ReadMsgUnix(message, control)
	if err != nil {
		return nil, nil, err
	}
	rights, err := unix.ParseSocketControlMessage(control[:controlBytes])
	if len(rights) > 0 {
		descriptors, err = unix.ParseUnixRights(&rights[0])
	}
	return message[:messageBytes], descriptors, err
}

// useOneCore confines this thread, and those that it starts, to the first core that it may use.
func useOneCore() error {
	var allowed, first unix.CPUSet
	if err := unix.SchedGetaffinity(0, &allowed); err != nil {
		return err
	}
	for core := 0; first.Count() == 0; core++ {
		if allowed.IsSet(core) {
			first.Set(core)
		}
	}
	return unix.SchedSetaffinity(0, &first)
}

// startSlowCluster has the harness start this binary in place of the product's.
func startSlowCluster(p product, with instruments) (*slowCluster, error) {
	self, selfErr := os.Executable()
	// A member runs in its own directory.
	program, programErr := filepath.Abs(p.program)
	if err := errors.Join(selfErr, programErr); err != nil {
		return nil, err
	}
	socket, err := net.ListenUnix("unixpacket", &net.UnixAddr{Name: "@bench-" + rand.Text()})
	if err != nil {
		return nil, err
	}
	settings, _ := json.Marshal(memberSettings{with, program, socket.Addr().String()})
	c, accepted := &slowCluster{hasDevices: with.Device}, make(chan error)
	go func() { accepted <- c.acceptMembers(socket) }()
	c.cluster, err = startCluster(product{p.name, p.server, self},
		topology{nodes: 3, etcdCommandLine: true, environment: []string{memberVariable + "=" + string(settings)}})
	socket.Close()
	acceptErr := <-accepted
	if err != nil {
		return nil, errors.Join(c.withLogs(err), acceptErr, c.closeWithMembers())
	}
	c.members = slices.SortedFunc(slices.Values(c.registered), func(a, b *member) int {
		return cmp.Compare(slices.Index(c.pids, a.pid), slices.Index(c.pids, b.pid))
	})
	return c, nil
}

// closeWithMembers closes the proxies, the cluster if it has started, and then the devices.
func (c *slowCluster) closeWithMembers() (failures error) {
	for _, m := range c.registered {
		m.link.close()
	}
	if c.cluster != nil {
		c.close()
	}
	for _, m := range c.registered {
		if m.device != nil {
			failures = errors.Join(failures, m.device.close())
		}
	}
	return failures
}

// acceptMembers returns when the socket is closed. A member exits if its registration fails.
func (c *slowCluster) acceptMembers(socket *net.UnixListener) (failures error) {
	for {
		connection, err := socket.AcceptUnix()
		if err != nil {
			return failures
		}
		failures = errors.Join(failures, c.register(connection))
	}
}

func (c *slowCluster) register(connection *net.UnixConn) error {
	defer connection.Close()
	message, descriptors, err := receive(connection)
	if err != nil {
		return err
	}
	var r registration
	if err := json.Unmarshal(message, &r); err != nil {
		return err
	}
	m := &member{pid: r.PID, dataDir: r.Data}
	if len(descriptors) > 0 {
		go m.disk.serve(descriptors[0], r.Data)
	}
	if r.Peer != "" {
		if err := m.link.listen(r.Peer, c.linkOf); err != nil {
			return err
		}
	}
	var rights []byte
	if c.hasDevices {
		if m.device, err = newDevice(); err != nil {
			return err
		}
		rights = unix.UnixRights(int(m.device.mount.Fd()))
	}
	c.lock.Lock()
	c.registered = append(c.registered, m)
	c.lock.Unlock()
	_, _, err = connection.WriteMsgUnix([]byte{1}, rights, nil)
	return err
}

// linkOf returns the link of the member that has this socket open, or nil.
func (c *slowCluster) linkOf(inode string) *link {
	c.lock.Lock()
	defer c.lock.Unlock()
	for _, m := range c.registered {
		if hasSocket(m.pid, inode) {
			return &m.link
		}
	}
	return nil
}

// throttle lets the member run for runSlice of every pausePeriod, until the returned function is called.
func (m *member) throttle() (stop func()) {
	stopping := make(chan struct{})
	var loop sync.WaitGroup
	loop.Go(func() {
		// A signal fails only after an exit, which fails the row anyway.
		for {
			unix.Kill(m.pid, unix.SIGSTOP)
			time.Sleep(pausePeriod - runSlice)
			unix.Kill(m.pid, unix.SIGCONT)
			select {
			case <-stopping:
				return
			case <-time.After(runSlice):
			}
		}
	})
	return func() { close(stopping); loop.Wait() }
}
