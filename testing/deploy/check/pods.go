package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	core "k8s.io/api/core/v1"
)

// conformance/kubelet runs the chart on real kubelets. It has no IPv6, and its probes are too far apart
// to catch a pod that is ready early, so this check runs the pods as processes.
func podChecks(at places) ([]check, error) {
	return []check{
		{"pods::with_cert_manager_and_ipv6_are_ready_once_they_vote", at.podsVote},
		{"pods::with_a_key_secret_encrypt_and_rotate", at.podEncrypts},
		{"pods::the_documented_setup_writes_backs_up_and_undeletes", at.setupWorks},
	}, nil
}

func (at places) podsVote() error {
	pods, err := at.newPods(at.set("ipv6"))
	if err != nil {
		return err
	}
	for _, p := range pods {
		if err := p.start(); err != nil {
			return err
		}
		defer func() { p.stop(syscall.SIGKILL) }()
	}
	for _, p := range pods {
		if err := p.awaitReady(); err != nil {
			return err
		}
	}
	// An update replaces the next pod as soon as this one is ready.
	for _, p := range pods {
		if err := p.stop(syscall.SIGTERM); err != nil {
			return fmt.Errorf("%s did not stop cleanly: %w", p.name, err)
		}
		for _, step := range []func() error{p.start, p.awaitReady, p.votes} {
			if err := step(); err != nil {
				return err
			}
		}
	}
	return nil
}

// The node encrypts from its first object, and the README's commands work with the pod's own environment and files.
func (at places) podEncrypts() error {
	pods, err := at.newPods(at.set("encryption"))
	if err != nil {
		return err
	}
	p := pods[0]
	if err := p.start(); err != nil {
		return err
	}
	defer p.stop(syscall.SIGKILL)
	if err := p.awaitReady(); err != nil {
		return err
	}
	node := " --endpoints https://" + p.address() + ":2379 --cacert /etc/netsy/tls/server/ca.crt" +
		" --cert /etc/netsy/tls/client/tls.crt --key /etc/netsy/tls/client/tls.key"
	for _, step := range []struct{ command, want string }{
		{"status" + node, "no plaintext remains"},
		{"keys rotate" + node, "wrapped by file:#"},
		{"keys list", "not encrypted: no objects"},
	} {
		if err := p.prints(step.want, strings.Fields(step.command)...); err != nil {
			return err
		}
	}
	return nil
}

type pod struct {
	name, binary, certs, log string
	number, starts           int32
	spec                     core.PodSpec
	// The files of the ConfigMap.
	config map[string][]byte
	// Maps the container's paths to this machine.
	here    *strings.Replacer
	command *exec.Cmd
}

// The pod's IP changes with every start, as in Kubernetes. It is in the IPv4-mapped 127.78.0.0/16, because ::1 is the only
// other IPv6 loopback address and adding more needs root.
func (p *pod) ip() string { return fmt.Sprintf("::ffff:7f4e:%x%02x", p.starts, p.number+1) }

func (p *pod) address() string { return "[" + p.ip() + "]" }

// The pods of a file of values, which must listen on "[::]".
func (at places) newPods(values string) ([]*pod, error) {
	listener, err := net.Listen("tcp6", "[::1]:0")
	if err != nil {
		return nil, ignored("this machine has no IPv6")
	}
	listener.Close()
	folder, err := os.MkdirTemp(at.work, "pods-")
	if err != nil {
		return nil, err
	}
	manifests, err := at.manifests(values)
	if err != nil {
		return nil, err
	}
	config := map[string][]byte{}
	for name := range manifests.config.Data {
		if config[name], err = withFileStore(manifests, name, folder); err != nil {
			return nil, err
		}
	}
	certs := filepath.Join(folder, "ca")
	for _, args := range [][]string{{"ca", "--cluster-id", "prod-1"}, {"client", "app"}} {
		if _, err := output(at.netsy, append(append([]string{"certs"}, args...), "--dir", certs)...); err != nil {
			return nil, err
		}
	}
	if _, err := output(at.netsy, "keys", "generate", filepath.Join(certs, "netsy.key")); err != nil {
		return nil, err
	}
	var pods []*pod
	for number := range *manifests.pods.Spec.Replicas {
		name := fmt.Sprintf("%s-%d", manifests.pods.Name, number)
		root := filepath.Join(folder, name)
		p := &pod{name: name, binary: at.netsy, certs: certs, log: root + ".log", number: number,
			spec:   manifests.pods.Spec.Template.Spec,
			config: config, here: under(root)}
		if err := p.mount(config); err != nil {
			return nil, err
		}
		pods = append(pods, p)
	}
	return pods, nil
}

// Maps a container's paths to a directory.
func under(root string) *strings.Replacer {
	return strings.NewReplacer("/var/lib/netsy", root+"/var/lib/netsy", "/etc/netsy", root+"/etc/netsy")
}

// One of the chart's cluster files, with a directory in the folder as its bucket.
func withFileStore(made *manifests, name, folder string) ([]byte, error) {
	config := map[string]any{}
	if err := made.file(name, &config); err != nil {
		return nil, err
	}
	storage := config["storage"].(map[string]any)
	storage["provider"], storage["path"] = "file", filepath.Join(folder, storage["bucket_name"].(string))
	delete(storage, "bucket_name")
	delete(storage, "region")
	return json.Marshal(config)
}

// Makes the pod's folders and what is in them.
func (p *pod) mount(config map[string][]byte) error {
	for _, mount := range p.spec.Containers[0].VolumeMounts {
		folder := p.here.Replace(mount.MountPath)
		if err := os.MkdirAll(folder, 0o700); err != nil {
			return err
		}
		for _, volume := range p.spec.Volumes {
			if volume.Name != mount.Name {
				continue
			}
			var err error
			switch {
			case volume.ConfigMap != nil:
				for name, text := range config {
					err = errors.Join(err, os.WriteFile(filepath.Join(folder, name), []byte(p.here.Replace(string(text))), 0o600))
				}
			case volume.Secret != nil && volume.Secret.SecretName == "netsy-keys":
				err = os.Link(filepath.Join(p.certs, "netsy.key"), filepath.Join(folder, "netsy.key"))
			case volume.CSI != nil:
				err = issue(volume.CSI.VolumeAttributes, p.name, p.certs, folder)
			}
			if err != nil {
				return fmt.Errorf("volume %s: %w", volume.Name, err)
			}
		}
	}
	return nil
}

var reference = regexp.MustCompile(`\$\(([A-Z_]+)\)`)

// A pod's DNS name in NETSY_PEERS, with the pod's number.
var peerName = regexp.MustCompile(`netsy-([0-9])\.[a-z.-]+`)

// A container's environment, in which $(NAME) stands for a variable above.
func (p *pod) environment() []string {
	fields := map[string]string{"metadata.name": p.name, "status.podIP": p.ip()}
	// The pods share this machine's network, so each listens on its own address only.
	listen := strings.NewReplacer("[::]", p.address())
	values := map[string]string{}
	var env []string
	for _, variable := range p.spec.Containers[0].Env {
		value := reference.ReplaceAllStringFunc(variable.Value, func(text string) string {
			return values[reference.FindStringSubmatch(text)[1]]
		})
		if variable.ValueFrom != nil {
			value = fields[variable.ValueFrom.FieldRef.FieldPath]
		}
		// There is no cluster DNS here. Unused loopback addresses keep the pods from asking this machine's resolver.
		if variable.Name == "NETSY_PEERS" {
			value = peerName.ReplaceAllString(value, "127.78.0.1${1}")
		}
		values[variable.Name] = value
		env = append(env, variable.Name+"="+listen.Replace(p.here.Replace(value)))
	}
	return env
}

func (p *pod) start() error {
	log, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	p.starts++
	p.command = exec.Command(p.binary, p.spec.Containers[0].Args...)
	p.command.Env, p.command.Stderr = p.environment(), log
	return p.command.Start()
}

// Runs netsy with the container's environment and files, as `kubectl exec` does.
func (p *pod) exec(args []string) (string, error) {
	command := append(append([]string{"-i"}, p.environment()...), p.binary)
	for _, arg := range args {
		command = append(command, p.here.Replace(arg))
	}
	return output("env", command...)
}

// Fails unless netsy, run in the container, prints the text.
func (p *pod) prints(want string, args ...string) error {
	printed, err := p.exec(args)
	if err == nil && !strings.Contains(printed, want) {
		return fmt.Errorf("netsy %s did not print %q:\n%s", strings.Join(args, " "), want, printed)
	}
	return err
}

// Signals the process, and kills it after the pod's grace period.
func (p *pod) stop(signal os.Signal) error {
	process := p.command.Process
	if process == nil {
		return errors.New("it never started")
	}
	process.Signal(signal)
	defer time.AfterFunc(time.Duration(*p.spec.TerminationGracePeriodSeconds)*time.Second, func() { process.Kill() }).Stop()
	return p.command.Wait()
}

// Polls often, so that a pod that is ready too soon has no time to get its vote.
func (p *pod) awaitReady() error {
	probe := p.spec.Containers[0].ReadinessProbe
	for begun := time.Now(); ; time.Sleep(10 * time.Millisecond) {
		status, text := ask("http://"+p.address()+":8080"+probe.HTTPGet.Path, time.Duration(probe.TimeoutSeconds)*time.Second)
		if status == http.StatusOK {
			return nil
		}
		if time.Since(begun) > 2*time.Minute {
			return fmt.Errorf("%s is not ready after two minutes: %s\nlog: %s", p.name, text, p.log)
		}
	}
}

func (p *pod) votes() error {
	list, err := output(p.binary, "member", "list", "--endpoints", "https://"+p.address()+":2379",
		"--cacert", p.certs+"/ca.crt", "--cert", p.certs+"/client-app.crt", "--key", p.certs+"/client-app.key")
	if err != nil {
		return err
	}
	if !regexp.MustCompile("(?m)^" + p.name + " +(voter|Primary)  ").MatchString(list) {
		return fmt.Errorf("%s is ready without a vote:\n%s", p.name, list)
	}
	return nil
}

// Status and text of an answer; 0 without one.
func ask(url string, timeout time.Duration) (int, string) {
	client := http.Client{Timeout: timeout, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get(url)
	if err != nil {
		return 0, err.Error()
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	return response.StatusCode, string(text)
}
