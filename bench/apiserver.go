package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
)

type apiserver struct {
	pid        int
	url, token string
	client     *http.Client
}

// startAPIServer starts the kube-apiserver in PATH, which sends a trace of every request to the collector's address.
func startAPIServer(c *cluster, collector string) (*apiserver, error) {
	port, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	port.Close()
	a := &apiserver{url: "https://" + port.Addr().String(), token: rand.Text()}
	command := exec.Command("kube-apiserver", "--etcd-servers="+strings.Join(c.urls, ","),
		"--etcd-cafile="+c.TLS.CA, "--etcd-certfile="+c.TLS.Cert, "--etcd-keyfile="+c.TLS.Key,
		"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", fmt.Sprint("--secure-port=", port.Addr().(*net.TCPAddr).Port),
		"--endpoint-reconciler-type=none", "--service-cluster-ip-range=192.0.2.0/24", "--cert-dir=.",
		"--authorization-mode=RBAC", "--token-auth-file=tokens", "--tracing-config-file=tracing",
		// No controller creates the default service account.
		"--disable-admission-plugins=ServiceAccount", "--service-account-issuer=https://netsy.test",
		"--service-account-key-file="+c.TLS.Cert, "--service-account-signing-key-file="+c.TLS.Key)
	// The harness removes this directory.
	command.Dir = filepath.Dir(c.Nodes[0].Log)
	path := func(name string) string { return filepath.Join(command.Dir, name) }
	command.Env = append(os.Environ(), fmt.Sprint("OTEL_BSP_SCHEDULE_DELAY=", exportInterval.Milliseconds()),
		"OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT=0", "OTEL_SPAN_EVENT_COUNT_LIMIT=0")
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	output, err := os.Create(path("apiserver.log"))
	defer output.Close()
	command.Stderr = output
	tracing := "{apiVersion: apiserver.config.k8s.io/v1, kind: TracingConfiguration, samplingRatePerMillion: 1000000, endpoint: %q}"
	if err := errors.Join(err, os.WriteFile(path("tokens"), []byte(a.token+",admin,admin,system:masters\n"), 0o600),
		os.WriteFile(path("tracing"), fmt.Appendf([]byte("---\n"), tracing, collector), 0o600)); err != nil {
		return nil, err
	}
	if err := command.Start(); err != nil {
		return nil, err
	}
	running, exited := context.WithCancel(context.Background())
	go func() { command.Wait(); exited() }()
	c.onClose(func() { command.Process.Kill(); <-running.Done() })
	a.pid = command.Process.Pid

	roots := x509.NewCertPool()
	a.client = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true}}
	if err := retry(running, func(ctx context.Context) error {
		certificate, _ := os.ReadFile(path("apiserver.crt"))
		roots.AppendCertsFromPEM(certificate)
		_, readyErr := a.call(ctx, "GET", "/readyz", "")
		_, namespaceErr := a.call(ctx, "GET", "/api/v1/namespaces/default", "")
		return errors.Join(readyErr, namespaceErr)
	}); err != nil {
		text, _ := os.ReadFile(output.Name())
		return nil, fmt.Errorf("kube-apiserver is not ready: %w; its log ends with:\n%s", err, text[max(0, len(text)-2000):])
	}
	return a, nil
}

func (a *apiserver) call(ctx context.Context, method, path, body string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, a.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+a.token)
	request.Header.Set("Content-Type", "application/json")
	if method == "PATCH" {
		request.Header.Set("Content-Type", "application/strategic-merge-patch+json")
	}
	response, err := a.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode/100 != 2 {
		err = fmt.Errorf("%s %s: %s: %s", method, path, response.Status, text)
	}
	return text, err
}

// write changes an object, checks that its resource version changed too, and updates version.
func (a *apiserver) write(ctx context.Context, version *string, method, path, body string) error {
	text, err := a.call(ctx, method, path, body)
	if err != nil {
		return err
	}
	var object struct {
		Metadata struct{ ResourceVersion string }
	}
	if json.Unmarshal(text, &object); object.Metadata.ResourceVersion == "" || object.Metadata.ResourceVersion == *version {
		return fmt.Errorf("%s %s returned no new resource version: %s", method, path, text)
	}
	*version = object.Metadata.ResourceVersion
	return nil
}
