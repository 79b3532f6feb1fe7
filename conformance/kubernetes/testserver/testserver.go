// Package testserver stands in for the Kubernetes package of that name while its storage tests are
// compiled: same functions, but the server is a program of its own, started once per test.
//
// The environment says which one:
//   - NETSY_HARNESS_BIN: netsy-harness, which starts it
//   - NETSY_BIN: the program
//   - NETSY_SERVER: netsy or etcd
package testserver

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// NewTestConfig returns a configuration, of which RunEtcd reads WatchProgressNotifyInterval and QuotaBackendBytes.
func NewTestConfig(testing.TB) *embed.Config { return embed.NewConfig() }

// RunEtcd starts the server, waits until it answers, and gives a client for it. Both end with the test.
func RunEtcd(t testing.TB, cfg *embed.Config) *kubernetes.Client {
	t.Helper()
	if cfg == nil {
		cfg = NewTestConfig(t)
	}
	url := start(t, cfg)
	client, err := kubernetes.New(clientv3.Config{
		Endpoints:   []string{url},
		DialTimeout: 10 * time.Second,
		Logger:      zaptest.NewLogger(t, zaptest.Level(zapcore.FatalLevel)),
	})
	if err != nil {
		t.Fatalf("make a client for %s: %v", url, err)
	}
	t.Cleanup(func() { client.Close() })
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if response, err := client.KV.Get(ctx, "ready?"); err != nil || response.Header.Revision != 1 {
		t.Fatalf("the tests need a new server at revision 1, got %v, %v", response, err)
	}

	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, lists)
	client.Kubernetes = lists
	return client
}

// Starts one server through the harness and returns its URL.
func start(t testing.TB, cfg *embed.Config) string {
	t.Helper()
	cmd := exec.Command(os.Getenv("NETSY_HARNESS_BIN"), "--nodes=1", "--command-line=dev",
		"--server="+os.Getenv("NETSY_SERVER"), "--dir="+t.TempDir())
	if cfg.WatchProgressNotifyInterval != embed.NewConfig().WatchProgressNotifyInterval {
		cmd.Args = append(cmd.Args, "--progress-interval="+cfg.WatchProgressNotifyInterval.String())
	}
	if cfg.QuotaBackendBytes > 0 {
		cmd.Args = append(cmd.Args, fmt.Sprint("--quota-bytes=", cfg.QuotaBackendBytes))
	}
	cmd.Stderr = os.Stderr
	commands, inputErr := cmd.StdinPipe()
	output, outputErr := cmd.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, cmd.Start()); err != nil {
		t.Fatalf("start NETSY_HARNESS_BIN: %v", err)
	}
	t.Cleanup(func() {
		commands.Close()
		cmd.Wait()
	})
	responses := json.NewDecoder(output)
	var cluster struct{ Nodes [1]struct{ URL, Log string } }
	if err := responses.Decode(&cluster); err != nil {
		t.Fatalf("the harness started no server: %v", err)
	}
	t.Cleanup(func() {
		var response struct{ Error string }
		fmt.Fprintln(commands, "check")
		if err := responses.Decode(&response); err != nil || response.Error != "" {
			t.Errorf("the server exited before its test ended: %v %s", err, response.Error)
		}
		if t.Failed() && os.Getenv("NETSY_SERVER_LOG") != "" {
			log, _ := os.ReadFile(cluster.Nodes[0].Log)
			t.Logf("server log:\n%s", log)
		}
	})
	return cluster.Nodes[0].URL
}
