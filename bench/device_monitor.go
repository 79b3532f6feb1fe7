package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	monitorPause = 250 * time.Millisecond
	// netsy refuses a GET of this path, and logs the event on the thread that serves it.
	refusedPath, refusalEvent = "/v3/kv/range", "request_refused"
	logTimeout                = 10 * time.Second
)

// monitor requests a member's status, metrics and health until ctx ends, and makes it log. It returns the slowest
// request, whether that succeeded or not: a member with a faulty device may report itself as unhealthy.
func (t *trial) monitor(ctx context.Context, member int) (time.Duration, error) {
	maintenance := etcdserverpb.NewMaintenanceClient(t.connections[member])
	requests := []request{func(ctx context.Context) error {
		maintenance.Status(ctx, &etcdserverpb.StatusRequest{})
		return nil
	}}
	paths := []string{"/metrics", "/health", refusedPath}
	if t.server == "netsy" {
		paths = append(paths, "/status")
	}
	for _, path := range paths {
		requests = append(requests, getPage(t.urls[member]+path))
	}
	slowest := make([]time.Duration, len(requests))
	err := parallel(context.Background(), len(requests), func(_ context.Context, index int) error {
		for ; ctx.Err() == nil; time.Sleep(monitorPause) {
			start := time.Now()
			if err := requests[index](ctx); err != nil {
				return err
			}
			slowest[index] = max(slowest[index], time.Since(start))
		}
		return nil
	})
	return slices.Max(slowest), err
}

// getPage fails only if the page does not exist, because the request then covers nothing.
func getPage(url string) request {
	return func(ctx context.Context) error {
		get, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return err
		}
		response, err := http.DefaultClient.Do(get)
		if err != nil {
			return nil
		}
		defer response.Body.Close()
		io.Copy(io.Discard, response.Body)
		if response.StatusCode == http.StatusNotFound {
			return fmt.Errorf("%s does not exist", url)
		}
		return nil
	}
}

// awaitRefusalLine fails unless monitor has made netsy log. The line may arrive after the fault.
func (d *device) awaitRefusalLine() error {
	for start := time.Now(); time.Since(start) < logTimeout; time.Sleep(monitorPause) {
		if strings.Contains(d.readLog(), refusalEvent) {
			return nil
		}
	}
	return errors.New("the member did not log " + refusalEvent + ", so the fault may have met no log line")
}
