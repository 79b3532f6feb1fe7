package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"
)

var (
	setupValues  = regexp.MustCompile("(?s)as `values.yaml`:\n\n```yaml\n(.*?)```")
	setupCommand = regexp.MustCompile(`(?m)^kubectl exec netsy-0 -- netsy (.*)$`)
)

// Follows the Kubernetes setup in docs/setups.md, with its values and its commands, on pods and a backup job that run as
// processes. The docs suite cannot, because it has no Helm.
func (at places) setupWorks() error {
	page, err := at.page("setups.md")
	if err != nil {
		return err
	}
	values := setupValues.FindStringSubmatch(page.text)
	command := setupCommand.FindStringSubmatch(strings.ReplaceAll(page.text, "\\\n", ""))
	if values == nil || command == nil {
		return errors.New("docs/setups.md lacks values.yaml, or the command for netsy-0")
	}
	file := filepath.Join(at.work, "setup.yaml")
	if err := os.WriteFile(file, []byte(values[1]+"listenAddress: \"[::]\"\n"), 0o600); err != nil {
		return err
	}
	if err := at.checkSet(file); err != nil {
		return err
	}
	made, err := at.manifests(file)
	if err != nil {
		return err
	}
	if made.backup == nil {
		return errors.New("the values have no backup job")
	}
	pods, err := at.newPods(file)
	if err != nil {
		return err
	}
	for _, p := range pods {
		if err := p.start(); err != nil {
			return err
		}
		defer p.stop(syscall.SIGKILL)
	}
	for _, p := range pods {
		if err := p.awaitReady(); err != nil {
			return err
		}
	}
	first := pods[0]
	job := &pod{binary: at.netsy, certs: first.certs, spec: made.backup.Spec.JobTemplate.Spec.Template.Spec,
		here: under(filepath.Join(at.work, "backup-job"))}
	if err := job.mount(first.config); err != nil {
		return err
	}
	encode := base64.StdEncoding.EncodeToString
	key, value := fmt.Sprintf(`"key":%q`, encode([]byte("hello"))), fmt.Sprintf(`"value":%q`, encode([]byte("world")))
	// In a real pod, the node also listens on the default endpoint.
	undelete := append(strings.Fields(command[1]), "--endpoints", first.address()+":2379")
	for _, step := range []func() error{
		func() error { return first.responds(`"revision":"2"`, "put", key+","+value) },
		func() error { return first.awaitPrints("world", "history", "hello") },
		func() error { return job.prints("reaches revision 2", job.spec.Containers[0].Args...) },
		func() error {
			return job.prints("is intact: cluster prod-1, 1 key", "verify", "/etc/netsy/config/backup.jsonc")
		},
		func() error { return first.responds(`"deleted":"1"`, "deleterange", key) },
		func() error { return first.prints("Undeleted 1 key", undelete...) },
		func() error { return first.responds(value, "range", key) },
	} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// Repeats a command that reads the bucket, which is about a second behind the cluster.
func (p *pod) awaitPrints(want string, args ...string) error {
	for begun := time.Now(); ; time.Sleep(200 * time.Millisecond) {
		if err := p.prints(want, args...); err == nil || time.Since(begun) > time.Minute {
			return err
		}
	}
}

// Calls a method of the JSON gateway with a client's certificate, and fails unless the response has the text.
func (p *pod) responds(want, method, fields string) error {
	identity, err := tls.LoadX509KeyPair(p.certs+"/client-app.crt", p.certs+"/client-app.key")
	if err != nil {
		return err
	}
	ca, err := os.ReadFile(p.certs + "/ca.crt")
	if err != nil {
		return err
	}
	config := &tls.Config{Certificates: []tls.Certificate{identity}, RootCAs: x509.NewCertPool(), ServerName: "localhost"}
	config.RootCAs.AppendCertsFromPEM(ca)
	client := http.Client{Timeout: time.Minute, Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	response, err := client.Post("https://"+p.address()+":2379/v3/kv/"+method, "application/json", strings.NewReader("{"+fields+"}"))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && !strings.Contains(string(text), want) {
		return fmt.Errorf("the response to %s lacks %s: %s", method, want, text)
	}
	return err
}
