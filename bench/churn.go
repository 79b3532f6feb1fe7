package main

import (
	"context"
	"encoding/base64"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	otlp "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	"google.golang.org/grpc"
)

const (
	churnRate      = 100
	kubelets       = 50
	exportInterval = 200 * time.Millisecond

	pods   = "/api/v1/namespaces/default/pods"
	leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases"

	podJSON = `{"metadata": {"name": %q, "labels": {"app": "bench"}, "annotations": {"padding": %q}},
		"spec": {"containers": [{"name": "app", "image": "registry.test/app:1", "ports": [{"containerPort": 8080}],
		"resources": {"requests": {"cpu": "100m", "memory": "128Mi"}}}]}}`
	statusJSON = `{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True", "message": "step %d"}]}}`
	leaseJSON  = `{"metadata": {"name": %[1]q, "resourceVersion": %[2]q},
		"spec": {"holderIdentity": %[1]q, "leaseDurationSeconds": 40, "renewTime": %[3]q}}`
)

func churn(c *cluster) (workload, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return workload{}, err
	}
	spans, server := &collector{}, grpc.NewServer()
	otlp.RegisterTraceServiceServer(server, spans)
	go server.Serve(listener)
	c.onClose(server.Stop)
	api, err := startAPIServer(c, listener.Addr().String())
	if err != nil {
		return workload{}, err
	}
	w := workload{rate: churnRate, helpers: []int{api.pid}, latencies: spans.latencies}
	for i := range kubelets {
		w.clients = append(w.clients, kubelet(api, fmt.Sprint("node-", i)))
	}
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	// Starts the clients at different steps, so that the mix of requests is constant.
	return w, parallel(ctx, kubelets, func(ctx context.Context, i int) (err error) {
		for step := 0; step <= i%10 && err == nil; step++ {
			err = w.clients[i](ctx)
		}
		return err
	})
}

// kubelet alternates between renewing a Lease and the next step of a Pod: creation, three status updates, deletion.
func kubelet(api *apiserver, name string) request {
	step, podVersion, leaseVersion := -1, "", ""
	return func(ctx context.Context) error {
		lease := fmt.Sprintf(leaseJSON, name, leaseVersion, time.Now().UTC().Format("2006-01-02T15:04:05.000000Z"))
		switch step++; {
		case step == 0:
			return api.write(ctx, &leaseVersion, "POST", leases, lease)
		case step%2 == 0:
			return api.write(ctx, &leaseVersion, "PUT", leases+"/"+name, lease)
		case step%10 == 1:
			padding := base64.StdEncoding.EncodeToString(randomBytes(objectBytes * 3 / 4))
			return api.write(ctx, &podVersion, "POST", pods, fmt.Sprintf(podJSON, name, padding))
		case step%10 == 9:
			return api.write(ctx, &podVersion, "DELETE", pods+"/"+name, "")
		default:
			return api.write(ctx, &podVersion, "PATCH", pods+"/"+name+"/status", fmt.Sprintf(statusJSON, step))
		}
	}
}

// A collector receives the API server's trace spans and keeps those of its etcd requests. The alternative, the
// histogram etcd_request_duration_seconds, puts everything below 5 ms into one bucket.
type collector struct {
	otlp.UnimplementedTraceServiceServer
	lock  sync.Mutex
	spans [][2]time.Time
}

func (c *collector) Export(_ context.Context, batch *otlp.ExportTraceServiceRequest) (*otlp.ExportTraceServiceResponse, error) {
	c.lock.Lock()
	defer c.lock.Unlock()
	for _, resource := range batch.ResourceSpans {
		for _, scope := range resource.ScopeSpans {
			for _, span := range scope.Spans {
				if strings.HasPrefix(span.Name, "etcdserverpb.KV/") {
					start, end := time.Unix(0, int64(span.StartTimeUnixNano)), time.Unix(0, int64(span.EndTimeUnixNano))
					c.spans = append(c.spans, [2]time.Time{start, end})
				}
			}
		}
	}
	return &otlp.ExportTraceServiceResponse{}, nil
}

// latencies returns the durations of the etcd requests that started in the interval, which had the given API requests.
func (c *collector) latencies(from, to time.Time, requests int) (latencies []time.Duration, err error) {
	time.Sleep(5 * exportInterval)
	c.lock.Lock()
	defer c.lock.Unlock()
	for _, span := range c.spans {
		if span[0].After(from) && span[0].Before(to) {
			latencies = append(latencies, span[1].Sub(span[0]))
		}
	}
	c.spans = nil
	if len(latencies) < requests {
		return nil, fmt.Errorf("kube-apiserver traced only %d etcd requests for %d writes", len(latencies), requests)
	}
	return latencies, nil
}
