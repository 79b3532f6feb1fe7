package main

import (
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/google/pprof/profile"
	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// The root functions of which one goroutine serves the load of one connection, by a part of their name.
var serialGoroutines = map[string]string{
	"grpc.(*Server).handleRawConn.":      "connection's reader",
	"transport.NewServerTransport.":      "connection's writer",
	"raft/v3.(*node).run":                "Raft state machine",
	"etcdserver.(*raftNode).start.":      "Raft log and messages",
	"etcdserver.(*EtcdServer).run":       "server loop",
	"etcdserver.(*EtcdServer).GoAttach.": "read index loop and other background loops",
	"schedule.(*fifo).run":               "applier",
	"backend.(*backend).run":             "bbolt commits",
}

// The harness lets the kernel choose the port of etcd's HTTP listener, so only the log has it.
var httpListener = regexp.MustCompile(`"traffic":"http","address":"([^"]+)"`)

// etcdSections groups the samples of a CPU profile by the root function of their goroutine.
func etcdSections(c *cluster, n node, length time.Duration, load func() error) (sections, error) {
	var recorded *profile.Profile
	var seconds float64
	err := together(func() (err error) {
		recorded, err = fetchProfile(c, n, length)
		return err
	}, func() error {
		before := cpuSeconds([]int{n.PID})
		err := load()
		seconds = cpuSeconds([]int{n.PID}) - before
		return err
	})
	if err != nil {
		return nil, err
	}
	var total float64
	for _, s := range recorded.Sample {
		total += float64(s.Value[0])
	}
	used := sections{}
	for _, s := range recorded.Sample {
		root := rootFunction(s)
		for function, name := range serialGoroutines {
			if strings.Contains(root, function) {
				used[name] += seconds * float64(s.Value[0]) / total
			}
		}
	}
	if len(used) == 0 {
		return nil, errors.New("etcd's profile has none of the known goroutines: raise -seconds, or update serialGoroutines")
	}
	return used, nil
}

func rootFunction(s *profile.Sample) string {
	if len(s.Location) == 0 {
		return ""
	}
	lines := s.Location[len(s.Location)-1].Line
	if len(lines) == 0 {
		return ""
	}
	return lines[len(lines)-1].Function.Name
}

func fetchProfile(c *cluster, n node, length time.Duration) (*profile.Profile, error) {
	text, err := os.ReadFile(n.Log)
	if err != nil {
		return nil, err
	}
	address := httpListener.FindSubmatch(text)
	if address == nil {
		return nil, fmt.Errorf("%s does not name etcd's HTTP listener: keep etcd's log level at info", n.Log)
	}
	settings, err := transport.TLSInfo{TrustedCAFile: c.TLS.CA, CertFile: c.TLS.Cert, KeyFile: c.TLS.Key}.ClientConfig()
	if err != nil {
		return nil, err
	}
	client := http.Client{Transport: &http.Transport{TLSClientConfig: settings, DisableKeepAlives: true}, Timeout: length + drainTimeout}
	response, err := client.Get(fmt.Sprintf("https://%s/debug/pprof/profile?seconds=%.0f", address[1], math.Ceil(length.Seconds())))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("get etcd's CPU profile: %s: %s", response.Status, body)
	}
	return profile.Parse(response.Body)
}
