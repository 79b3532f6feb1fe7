package main

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// With more than this in flight in one direction, the proxy stops reading.
const linkChunksMax, linkChunkBytes = 1024, 32 << 10

// A link is a proxy at a member's peer address. Its delay also applies to the connections that the member opens to
// the other proxies. A connection has the longer delay of its two ends.
type link struct {
	listener  net.Listener
	roundTrip atomic.Int64
}

func behindProxy(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return net.JoinHostPort(proxiedHost, port)
}

func (l *link) setRoundTrip(delay time.Duration) { l.roundTrip.Store(int64(delay)) }

func (l *link) listen(address string, linkOf func(inode string) *link) (err error) {
	if l.listener, err = net.Listen("tcp4", address); err != nil {
		return err
	}
	go func() {
		for {
			caller, err := l.listener.Accept()
			if err != nil {
				return
			}
			go l.relay(caller, linkOf)
		}
	}()
	return nil
}

// close leaves the open connections, which end with the members.
func (l *link) close() {
	if l.listener != nil {
		l.listener.Close()
	}
}

func (l *link) relay(caller net.Conn, linkOf func(inode string) *link) {
	defer caller.Close()
	// No connection may escape its delay. If this one is still wanted, its member opens it again.
	source := linkOf(remoteInode(caller))
	if source == nil {
		return
	}
	callee, err := net.Dial("tcp4", behindProxy(l.listener.Addr().String()))
	if err != nil {
		return
	}
	defer callee.Close()
	oneWay := func() time.Duration { return time.Duration(max(l.roundTrip.Load(), source.roundTrip.Load()) / 2) }
	var directions sync.WaitGroup
	directions.Go(func() { copyDelayed(callee, caller, oneWay) })
	directions.Go(func() { copyDelayed(caller, callee, oneWay) })
	directions.Wait()
}

// copyDelayed keeps reading while earlier bytes wait, so the delays do not add up.
func copyDelayed(to, from net.Conn, delay func() time.Duration) {
	type chunk struct {
		due  time.Time
		data []byte
	}
	chunks := make(chan chunk, linkChunksMax)
	go func() {
		defer close(chunks)
		for buffer := make([]byte, linkChunkBytes); ; {
			count, err := from.Read(buffer)
			if err != nil {
				return
			}
			chunks <- chunk{time.Now().Add(delay()), bytes.Clone(buffer[:count])}
		}
	}()
	for c := range chunks {
		time.Sleep(time.Until(c.due))
		if _, err := to.Write(c.data); err != nil {
			from.Close()
		}
	}
	to.(*net.TCPConn).CloseWrite()
}

// remoteInode returns the inode of the other end of a loopback connection, or nothing if that end is closed.
func remoteInode(connection net.Conn) string {
	const localColumn, remoteColumn, inodeColumn = 1, 2, 9
	isAt := func(column string, address net.Addr) bool {
		return strings.HasSuffix(column, fmt.Sprintf(":%04X", address.(*net.TCPAddr).Port))
	}
	table, _ := os.ReadFile("/proc/net/tcp")
	for line := range strings.Lines(string(table)) {
		columns := strings.Fields(line)
		if len(columns) > inodeColumn && columns[inodeColumn] != "0" &&
			isAt(columns[localColumn], connection.RemoteAddr()) && isAt(columns[remoteColumn], connection.LocalAddr()) {
			return columns[inodeColumn]
		}
	}
	return ""
}

func hasSocket(pid int, inode string) bool {
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	return slices.ContainsFunc(descriptors, func(descriptor string) bool {
		target, _ := os.Readlink(descriptor)
		return target == "socket:["+inode+"]"
	})
}
