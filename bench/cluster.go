package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	quotaBytes     = 64 << 30
	startTimeout   = 2 * time.Minute
	restartTimeout = time.Hour
)

// A product is a binary under test. server is the harness's name for its kind: netsy or etcd.
type product struct{ name, server, program string }

type topology struct {
	nodes int
	tls   bool
	// The row profiles the servers: etcd through --enable-pprof, and netsy with perf.
	profiled bool
	// Starts netsy as `netsy etcd`, which gets no cluster file.
	etcdCommandLine bool
	// Settings for netsy's cluster file.
	settings map[string]any
	// More variables for the nodes, as NAME=value.
	environment []string
}

type node struct {
	Name, URL, Health, Log, Data string
	PID                          int
}

// A cluster is a running netsy-harness. Its exported fields are the harness's first line of output.
type cluster struct {
	Nodes   []node
	TLS     struct{ CA, Cert, Key string }
	Storage struct{ Path string }

	product
	urls       []string
	pids       []int
	harnessPID int
	commands   io.Writer
	responses  *json.Decoder
	cleanups   []func()
}

func startCluster(p product, t topology) (*cluster, error) {
	args := []string{"--server", p.server, "--program", p.program, fmt.Sprint("--nodes=", t.nodes)}
	if t.tls {
		args = append(args, "--tls", "--certs-program", *netsy)
	}
	if p.server == "etcd" {
		args = append(args, fmt.Sprint("--quota-bytes=", quotaBytes), "--")
		if t.tls {
			// Otherwise etcd serves gRPC through Go's HTTP server, which costs more CPU than gRPC's own.
			args = append(args, "--listen-client-http-urls=https://127.0.0.1:0")
		}
		if t.profiled {
			// At this level etcd logs the address of its HTTP listener, and nothing per request.
			args = append(args, "--enable-pprof", "--log-level=info")
		}
		args = append(args, strings.Fields(*etcdFlags)...)
	} else if t.etcdCommandLine {
		args = append(args, "--command-line=etcd", fmt.Sprint("--quota-bytes=", quotaBytes))
	} else {
		settings := map[string]any{"limits.db_bytes_max": quotaBytes, "replication.copies_min": min(t.nodes, 2)}
		maps.Copy(settings, t.settings)
		if err := json.Unmarshal([]byte(*config), &settings); err != nil {
			return nil, fmt.Errorf("-config: %w", err)
		}
		if p.name == "baseline" {
			if err := json.Unmarshal([]byte(*baseConfig), &settings); err != nil {
				return nil, fmt.Errorf("-baseline-config: %w", err)
			}
		}
		text, _ := json.Marshal(settings)
		args = append(args, "--config", string(text))
	}
	command := exec.Command(*harness, args...)
	command.Env, command.Stderr = append(os.Environ(), t.environment...), os.Stderr
	input, inputErr := command.StdinPipe()
	output, outputErr := command.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, command.Start()); err != nil {
		return nil, err
	}
	c := &cluster{product: p, harnessPID: command.Process.Pid, commands: input, responses: json.NewDecoder(output)}
	c.onClose(func() { input.Close(); command.Wait() })
	if err := c.awaitVoters(); err != nil {
		c.close()
		return nil, err
	}
	return c, nil
}

// awaitVoters waits for full membership, because a netsy node serves reads before it becomes a voter.
func (c *cluster) awaitVoters() error {
	if err := c.responses.Decode(c); err != nil {
		return fmt.Errorf("the harness started no cluster: %w", err)
	}
	for _, node := range c.Nodes {
		c.urls, c.pids = append(c.urls, node.URL), append(c.pids, node.PID)
	}
	client, err := c.connect()
	if err != nil {
		return err
	}
	return awaitVoterCount(client, len(c.Nodes))
}

// awaitVoterCount waits until there are at least count members, and none is a learner.
func awaitVoterCount(client *clientv3.Client, count int) error {
	return retry(context.Background(), func(ctx context.Context) error {
		list, err := client.MemberList(ctx)
		if err == nil && (len(list.Members) < count || slices.ContainsFunc(list.Members, (*etcdserverpb.Member).GetIsLearner)) {
			return fmt.Errorf("not every node is a voter: %v", list.Members)
		}
		return err
	})
}

// connect returns a client that sends requests to the nodes in turn and never retries one.
func (c *cluster) connect() (*clientv3.Client, error) { return c.connectTo(c.urls...) }

// useOnlyLeader makes later clients connect to the leader alone.
func (c *cluster) useOnlyLeader() error { return c.useOnly(true) }

// useOnlyFollower makes later clients connect to one follower alone.
func (c *cluster) useOnlyFollower() error { return c.useOnly(false) }

func (c *cluster) useOnly(leader bool) error {
	client, err := c.connect()
	if err != nil {
		return err
	}
	return retry(context.Background(), func(ctx context.Context) error {
		for _, url := range c.urls {
			if status, err := client.Status(ctx, url); err == nil && status.Leader != 0 && (status.Leader == status.Header.MemberId) == leader {
				c.urls = []string{url}
				return nil
			}
		}
		return errors.New("no node is the leader")
	})
}

// connectToEach returns one connection per node. A stream stays on its node, so streams must be placed evenly.
func (c *cluster) connectToEach() (connections []*grpc.ClientConn, err error) {
	for _, url := range c.urls {
		client, err := c.connectTo(url)
		if err != nil {
			return nil, err
		}
		connections = append(connections, client.ActiveConnection())
	}
	return connections, nil
}

func (c *cluster) connectTo(urls ...string) (client *clientv3.Client, err error) {
	settings := clientv3.Config{Endpoints: urls, MaxUnaryRetries: 1, Logger: zap.NewNop()}
	if c.TLS.CA != "" {
		files := transport.TLSInfo{TrustedCAFile: c.TLS.CA, CertFile: c.TLS.Cert, KeyFile: c.TLS.Key}
		if settings.TLS, err = files.ClientConfig(); err != nil {
			return nil, err
		}
	}
	if client, err = clientv3.New(settings); err == nil {
		c.onClose(func() { client.Close() })
	}
	return client, err
}

// command runs one of the harness's commands, and returns the node that the response describes, if any.
func (c *cluster) command(words ...any) (node, error) {
	var response struct {
		node
		Error string
	}
	fmt.Fprintln(c.commands, words...)
	if err := c.responses.Decode(&response); err != nil || response.Error == "" {
		return response.node, err
	}
	return node{}, errors.New(response.Error)
}

// restart ends the first node with the harness's command stop or kill, and returns the time from its start to its first
// linearizable read. With cold, its files are not in the page cache.
func (c *cluster) restart(end string, cold bool) (time.Duration, error) {
	name := c.Nodes[0].Name
	_, stopErr := c.command(end, name)
	if cold {
		stopErr = errors.Join(stopErr, eachFile(c.Nodes[0].Data, syncFile), eachFile(c.Nodes[0].Data, evictFile))
	}
	if stopErr != nil {
		return 0, stopErr
	}
	return c.startAgain()
}

// startAgain starts the first node after it has ended, and returns the time until its first linearizable read.
func (c *cluster) startAgain() (time.Duration, error) {
	name := c.Nodes[0].Name
	start := time.Now()
	_, startErr := c.command("start", name)
	restarted, readyErr := c.command("ready", name)
	// The harness waits for a minute, and a restart from disk can take longer.
	for startErr == nil && readyErr != nil && c.check() == nil && time.Since(start) < restartTimeout {
		log.Printf("%s is still restarting", c.name)
		restarted, readyErr = c.command("ready", name)
	}
	if err := errors.Join(startErr, readyErr); err != nil {
		return 0, err
	}
	c.Nodes[0], c.pids[0] = restarted, restarted.PID
	return time.Since(start), nil
}

// check fails if a node has exited.
func (c *cluster) check() error {
	_, err := c.command("check")
	return err
}

func (c *cluster) onClose(cleanup func()) { c.cleanups = append(c.cleanups, cleanup) }

func (c *cluster) close() {
	for _, cleanup := range slices.Backward(c.cleanups) {
		cleanup()
	}
}

// withinDrainTimeout runs a step on a long-lived stream, and cancels the stream if the step hangs.
func withinDrainTimeout(cancel context.CancelFunc, step func() error) error {
	defer time.AfterFunc(drainTimeout, cancel).Stop()
	return step()
}

// retry repeats an attempt until it succeeds, ctx ends or startTimeout has passed.
func retry(ctx context.Context, attempt func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		err := attempt(ctx)
		if time.Sleep(100 * time.Millisecond); err == nil || ctx.Err() != nil {
			return err
		}
	}
}
