package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const startWithin = time.Minute

// Three nodes of netsy with mutual TLS, and SeaweedFS as their object storage, run by netsy-harness.
type cluster struct {
	Nodes []*node
	// A client's files.
	TLS struct{ CA, Cert, Key string }

	harness   *exec.Cmd
	lock      sync.Mutex
	commands  io.WriteCloser
	responses *json.Decoder
}

type node struct{ Name, URL, Health string }

func (at places) startCluster(ctx context.Context, died func(error)) (*cluster, error) {
	// The interval is what docs/migration.md says for a kube-apiserver.
	c := &cluster{harness: exec.Command(at.harness, "--program", at.netsy, "--dir", at.work, "--tls", "--store=seaweedfs",
		`--config={"watch_progress_interval": "5s"}`, "--", "--log-format=json")}
	c.harness.Stderr = os.Stderr
	commands, inputErr := c.harness.StdinPipe()
	output, outputErr := c.harness.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, c.harness.Start()); err != nil {
		return nil, err
	}
	c.commands, c.responses = commands, json.NewDecoder(output)
	if err := c.responses.Decode(c); err != nil {
		return nil, fmt.Errorf("the harness started no cluster: %w", err)
	}
	go func() {
		for pause(ctx, time.Second) == nil {
			if _, err := c.run("check"); err != nil {
				died(err)
			}
		}
	}()
	for _, n := range c.Nodes {
		if err := n.votes(ctx); err != nil {
			return nil, err
		}
	}
	return c, nil
}

// Runs a command of the harness, and returns the node that the response names, if any.
func (c *cluster) run(command string) (*node, error) {
	c.lock.Lock()
	defer c.lock.Unlock()
	var response struct{ Name, Error string }
	fmt.Fprintln(c.commands, command)
	if err := c.responses.Decode(&response); err != nil {
		return nil, fmt.Errorf("%s: the harness did not respond: %w", command, err)
	}
	if response.Error != "" {
		return nil, fmt.Errorf("%s: %s", command, response.Error)
	}
	if index := slices.IndexFunc(c.Nodes, func(n *node) bool { return n.Name == response.Name }); index >= 0 {
		return c.Nodes[index], nil
	}
	return nil, nil
}

// Kills the nodes and the store.
func (c *cluster) close() {
	c.commands.Close()
	c.harness.Wait()
}

// What a node knows of the cluster (docs/status.md).
type status struct {
	Cluster struct{ Primary string }
	Nodes   []struct {
		Name             string
		Voter, Connected bool
	}
}

func (n *node) status(ctx context.Context) (status, error) {
	var known status
	text, err := get(ctx, "http://"+n.Health+"/status")
	if err != nil {
		return known, err
	}
	return known, json.Unmarshal(text, &known)
}

// Waits until the node is ready, by which Kubernetes would go on to the next, and has a vote.
func (n *node) votes(ctx context.Context) error {
	return until(ctx, startWithin, n.Name+" is not ready, or has no vote", func() error {
		if _, err := get(ctx, "http://"+n.Health+"/readyz"); err != nil {
			return err
		}
		known, err := n.status(ctx)
		if err != nil {
			return err
		}
		for _, one := range known.Nodes {
			if one.Name == n.Name && one.Voter && known.Cluster.Primary != "" {
				return nil
			}
		}
		return fmt.Errorf("its status: %+v", known)
	})
}

// Waits for a Primary.
func (c *cluster) primary(ctx context.Context) (found *node, err error) {
	err = until(ctx, startWithin, "there is no Primary", func() (err error) {
		found, err = c.run("primary")
		return err
	})
	return found, err
}

// A client of one node, or of all.
func (c *cluster) client(nodes ...*node) (*clientv3.Client, error) {
	certificate := transport.TLSInfo{TrustedCAFile: c.TLS.CA, CertFile: c.TLS.Cert, KeyFile: c.TLS.Key}
	tls, err := certificate.ClientConfig()
	if err != nil {
		return nil, err
	}
	var urls []string
	for _, n := range nodes {
		urls = append(urls, n.URL)
	}
	return clientv3.New(clientv3.Config{Endpoints: urls, TLS: tls, DialTimeout: 10 * time.Second, Logger: zap.NewNop()})
}

// Tries again until it succeeds.
func until(ctx context.Context, within time.Duration, what string, try func() error) error {
	for begun := time.Now(); ; {
		err := try()
		if err == nil {
			return nil
		}
		if time.Since(begun) > within {
			return fmt.Errorf("%s after %s: %w", what, within, err)
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(50 * time.Millisecond):
		}
	}
}

var plain = http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}

func get(ctx context.Context, url string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	response, err := plain.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s %s", url, response.Status, text)
	}
	return text, err
}

// The output of a program; an error holds all it wrote.
func output(name string, args ...string) ([]byte, error) {
	text, err := exec.Command(name, args...).Output()
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		err = fmt.Errorf("%s %v: %w\n%s%s", name, args, err, text, exit.Stderr)
	}
	return text, err
}
