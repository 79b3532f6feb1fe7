package main

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"sigs.k8s.io/yaml"
)

func machineChecks(at places) ([]check, error) {
	return []check{
		{"every_variable_exists", at.variables},
		{"container::image", at.image},
		{"systemd::unit", at.unit},
		{"systemd::backup_units", at.backupUnits},
		{"systemd::service", at.service},
		{"systemd::setup_of_three_members", at.threeMembers},
		{"systemd::setup_of_two_members", at.twoMembers},
		{"systemd::setup_of_one_node", at.oneNode},
		{"systemd::user_data", at.userData},
		{"systemd::debian_etcd", at.debianEtcd},
	}, nil
}

var (
	variable      = regexp.MustCompile(`NETSY_[A-Z_]+`)
	knownVariable = regexp.MustCompile(`\[env: (NETSY_[A-Z_]+)=`)
)

// All that is set anywhere in deploy is a variable of `netsy server`.
func (at places) variables() error {
	help, err := output(at.netsy, "server", "--help")
	if err != nil {
		return err
	}
	known := map[string]bool{}
	for _, found := range knownVariable.FindAllStringSubmatch(help, -1) {
		known[found[1]] = true
	}
	var wrong []error
	for _, file := range []string{"helm/netsy/templates/statefulset.yaml", "helm/netsy/templates/backup.yaml", "systemd/netsy.env", "systemd/user-data.yaml"} {
		text, err := os.ReadFile(filepath.Join(at.deploy, file))
		if err != nil {
			return err
		}
		for _, name := range variable.FindAllString(string(text), -1) {
			if !known[name] && name != "NETSY_" {
				wrong = append(wrong, fmt.Errorf("%s: netsy server knows no %s", file, name))
			}
		}
	}
	return errors.Join(wrong...)
}

// The image is built as the Containerfile says, around the given program, and a node runs in it as shut in as a pod's.
func (at places) image() error {
	if os.Getuid() != 0 {
		return ignored("only root can give files owners")
	}
	if _, err := exec.LookPath("podman"); err != nil {
		return ignored("there is no podman")
	}
	if err := at.podmanWorks(); err != nil {
		return ignored("podman can run nothing here: " + lastLine(err))
	}
	folder := filepath.Join(at.work, "image")
	if _, err := output(filepath.Join(at.deploy, "container/root"), at.netsy, filepath.Join(folder, "image"), at.etcd); err != nil {
		return err
	}
	text, err := os.ReadFile(filepath.Join(at.deploy, "container/Containerfile"))
	if err != nil {
		return err
	}
	// The earlier stages need a registry and compile for many minutes; they end with what was just done.
	_, last, found := strings.Cut(string(text), "\nFROM scratch\n")
	if !found {
		return errors.New("the Containerfile has no stage that begins FROM scratch")
	}
	config := filepath.Join(folder, "cluster.jsonc")
	for path, text := range map[string]string{
		filepath.Join(folder, "Containerfile"): "FROM scratch\n" + last,
		config:                                 localConfig("image"),
	} {
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			return err
		}
	}
	id, err := output("podman", "build", "--quiet", "--build-context=build="+folder, folder)
	if err != nil {
		return err
	}
	id = strings.TrimSpace(id)
	// With the container, should it still be there.
	defer exec.Command("podman", "rmi", "--force", id).Run()
	health, err := freeAddress()
	if err != nil {
		return err
	}
	return serves(exec.Command("podman", append(slices.Clone(podmanRun),
		"--volume="+config+":/etc/netsy/cluster.jsonc:ro", id,
		"server", "--config=/etc/netsy/cluster.jsonc", "--node-id=n1", "--insecure-loopback-only",
		"--bind-client=127.0.0.1:0", "--bind-peer=127.0.0.1:0", "--bind-health="+health)...), health)
}

// As shut in as a pod's container.
var podmanRun = []string{"run", "--rm", "--network=host",
	"--read-only", "--read-only-tmpfs=false", "--cap-drop=all", "--security-opt=no-new-privileges",
	// Those that it would set are above what root may do on some machines.
	"--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096"}

// With this argument alone this program does nothing, and does it well.
const probeArgument = "--probe"

// Whether podman can build an image and run it, which takes file systems and control groups that many containers lack. All
// that is in the image is this program, which needs no libraries.
func (at places) podmanWorks() error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	folder := filepath.Join(at.work, "probe")
	if err := os.Mkdir(folder, 0o755); err != nil {
		return err
	}
	if _, err := output("install", "-m", "755", self, filepath.Join(folder, "probe")); err != nil {
		return err
	}
	text := "FROM scratch\nCOPY probe /probe\nUSER 65532:65532\nENTRYPOINT [\"/probe\"]\n"
	if err := os.WriteFile(filepath.Join(folder, "Containerfile"), []byte(text), 0o644); err != nil {
		return err
	}
	id, err := output("podman", "build", "--quiet", folder)
	if err != nil {
		return err
	}
	id = strings.TrimSpace(id)
	defer exec.Command("podman", "rmi", "--force", id).Run()
	_, err = output("podman", append(slices.Clone(podmanRun), id, probeArgument)...)
	return err
}

// The last line that says something, of an error with a program's output.
func lastLine(err error) string {
	lines := strings.Split(strings.TrimSpace(err.Error()), "\n")
	return strings.TrimSpace(lines[len(lines)-1])
}

// A cluster file whose bucket is a folder, as no other is at hand.
func localConfig(cluster string) string {
	return `{ "cluster_id": "` + cluster + `", "storage": { "provider": "file", "path": "/var/lib/netsy/store" } }`
}

// systemd finds nothing wrong, the node is well shut in, and has the time to leave its cluster.
func (at places) unit() error {
	if _, err := exec.LookPath("systemd-analyze"); err != nil {
		return ignored("there is no systemd-analyze")
	}
	text, err := os.ReadFile(filepath.Join(at.deploy, "systemd/netsy.service"))
	if err != nil {
		return err
	}
	unit := filepath.Join(at.work, "netsy.service")
	here := strings.ReplaceAll(string(text), "/usr/local/bin/netsy", at.netsy)
	if err := os.WriteFile(unit, []byte(here), 0o644); err != nil {
		return err
	}
	// Unknown settings are told of, and no error.
	told, err := exec.Command("systemd-analyze", "verify", "--man=no", unit).CombinedOutput()
	if err != nil || len(told) > 0 {
		return fmt.Errorf("systemd-analyze verify: %v\n%s", err, told)
	}
	if _, err := output("systemd-analyze", "security", "--offline=true", "--threshold=20", unit); err != nil {
		return err
	}
	stop := regexp.MustCompile(`(?m)^TimeoutStopSec=(\d+)$`).FindStringSubmatch(string(text))
	if stop == nil {
		return errors.New("no TimeoutStopSec in seconds")
	}
	if seconds, _ := strconv.Atoi(stop[1]); seconds < 2*30+15 {
		return fmt.Errorf("TimeoutStopSec=%d is less than a stop may take with the default drain_timeout of 30 s", seconds)
	}
	return nil
}

// The unit, installed as it says, serves; its node comes back after a crash, and leaves when it is stopped.
func (at places) service() error {
	install, err := at.installation()
	if err != nil {
		return err
	}
	settings, err := os.ReadFile(filepath.Join(at.deploy, "systemd/netsy.env"))
	if err != nil {
		return err
	}
	files := map[string]string{"/root/netsy.env": string(settings), "/root/cluster.jsonc": localConfig("prod-1")}
	return at.boot("service", files, `
./netsy certs ca --cluster-id prod-1 --dir .
./netsy certs node n1 --host n1.example.org --dir .
`+strings.Join(install, "\n")+`
ready
test "$(stat --format=%U "/proc/$(systemctl show --property=MainPID --value netsy)")" = netsy
curl --fail --silent http://127.0.0.1:8080/metrics >metrics
grep --quiet '^process_start_time_seconds ' metrics
systemctl kill --signal=KILL netsy
until test "$(systemctl show --property=NRestarts --value netsy)" = 1; do sleep 0.1; done
ready
systemctl stop netsy
test "$(systemctl show --property=Result --value netsy)" = success
journalctl --unit=netsy | grep --quiet event=drain_disk_needed
`)
}

// The recipe makes a node of a machine; a password stands in for the cloud's login to Vault.
func (at places) userData() error {
	install, err := at.installation()
	if err != nil {
		return err
	}
	text, err := os.ReadFile(filepath.Join(at.deploy, "systemd/user-data.yaml"))
	if err != nil {
		return err
	}
	var recipe struct {
		WriteFiles []struct{ Path, Content, Permissions string } `json:"write_files"`
		RunCmd     []string                                      `json:"runcmd"`
	}
	if err := yaml.UnmarshalStrict(text, &recipe); err != nil {
		return err
	}
	vault, err := exec.LookPath("vault")
	if err != nil {
		return err
	}
	files, err := homeFiles(vault)
	if err != nil {
		return err
	}
	files["/var/lib/cloud/data/instance-id"] = "i-0123456789abcdef0\n"
	ownVault := strings.NewReplacer("https://vault.example.org", "http://127.0.0.1",
		"-method=aws role=netsy-node", "-method=userpass username=node password=dummy")
	// The program, the unit and the user are in the machine's image.
	script := strings.Join(install[:3], "\n") + `
chmod 755 vault
ln -s "$PWD/vault" /usr/local/bin/vault
export HOME=/root VAULT_ADDR=http://127.0.0.1:8200
vault server -dev -dev-root-token-id=dummy -dev-no-store-token >vault.log 2>&1 &
export VAULT_TOKEN=dummy
until vault read sys/mounts/secret; do sleep 0.1; done
` + strings.Join(commentedCommands(text), "\n") + `
vault auth enable userpass
vault write auth/userpass/users/node password=dummy policies=netsy-node
unset VAULT_TOKEN
ip link add eth0 type veth
ip address add 192.0.2.7/24 dev eth0
ip link set eth0 up
`
	for _, file := range recipe.WriteFiles {
		files[file.Path] = ownVault.Replace(file.Content)
		if file.Permissions != "" {
			script += "chmod " + file.Permissions + " " + file.Path + "\n"
		}
	}
	config := filepath.Join(at.work, "user-data.jsonc")
	if err := os.WriteFile(config, []byte(files["/etc/netsy/cluster.jsonc"]), 0o644); err != nil {
		return err
	}
	if _, err := output(at.netsy, "config", "check", "--config", config); err != nil {
		return err
	}
	files["/etc/netsy/cluster.jsonc"] = localConfig("prod-1")
	return at.boot("user-data", files, script+strings.Join(recipe.RunCmd, "\n")+`
ready
systemctl is-enabled netsy
systemctl is-active netsy-certificate.timer
certificate=/etc/netsy/tls/node.pem
cp $certificate first.crt
systemctl start netsy-certificate
test "$(cat $certificate)" != "$(cat first.crt)"
test "$(stat --format=%U $certificate)" = netsy
netsy member list --endpoints https://192.0.2.7:2379 --cacert /etc/netsy/tls/ca.crt --cert $certificate --key $certificate
VAULT_TOKEN=$(vault login -token-only -method=userpass username=node password=dummy)
export VAULT_TOKEN
(vault write netsy/issue/node common_name=me uri_sans=netsy://prod-1/operator/me 2>&1 || true) | grep 'URI Subject Alternative Names'
`)
}

// The commands in the unit's comment that install it.
func (at places) installation() ([]string, error) {
	text, err := os.ReadFile(filepath.Join(at.deploy, "systemd/netsy.service"))
	if err != nil {
		return nil, err
	}
	commands := commentedCommands(text)
	if len(commands) < 4 {
		return nil, errors.New("netsy.service does not say how it is installed")
	}
	return commands, nil
}

// The indented lines of a file's comments.
func commentedCommands(text []byte) []string {
	var commands []string
	for _, found := range regexp.MustCompile(`(?m)^#   (.*)$`).FindAllSubmatch(text, -1) {
		commands = append(commands, string(found[1]))
	}
	return commands
}

// Runs as root by systemd, in /root, where netsy and its unit are.
const scriptUnit = `[Unit]
SuccessAction=exit
FailureAction=exit

[Service]
Type=oneshot
WorkingDirectory=/root
ExecStart=/bin/bash -euv script
StandardOutput=tty
StandardError=inherit
TimeoutStartSec=240
`

// Said before each script. The first line tells that the machine has come up.
const scriptBegin = `echo ` + booted + `
trap 'journalctl --no-pager --unit=netsy' ERR
ready() { until curl --fail --silent http://127.0.0.1:8080/readyz; do sleep 0.1; done; }
`

const booted = "systemd-has-booted"

// Why systemd does not boot here, once that is known.
var cannotBoot error

// $1: files to lay over this machine's; $2: an empty folder; $3: netsy. What is written stays in memory.
const bootScript = `set -e
mount -t tmpfs tmpfs "$2"
mkdir "$2/upper" "$2/work" "$2/root"
cp -a "$1/." "$2/upper"
mount -t overlay -o "lowerdir=/,upperdir=$2/upper,workdir=$2/work" overlay "$2/root"
exec systemd-nspawn --quiet --boot --directory="$2/root" --bind-ro="$3:/root/netsy" --private-network \
  --register=no --keep-unit --link-journal=no --console=read-only -- --unit=script.service --show-status=false`

// Has systemd boot a copy of this machine, without its network, and run a script there.
func (at places) boot(name string, files map[string]string, script string) error {
	if os.Getuid() != 0 {
		return ignored("only root can boot a copy of this machine")
	}
	if _, err := exec.LookPath("systemd-nspawn"); err != nil {
		return ignored("there is no systemd-nspawn")
	}
	if cannotBoot != nil {
		return cannotBoot
	}
	unit, err := os.ReadFile(filepath.Join(at.deploy, "systemd/netsy.service"))
	if err != nil {
		return err
	}
	files["/root/netsy.service"] = string(unit)
	files["/root/script"] = scriptBegin + script
	files["/etc/systemd/system/script.service"] = scriptUnit
	over, machine := filepath.Join(at.work, name), filepath.Join(at.work, name+"-machine")
	if err := os.Mkdir(machine, 0o755); err != nil {
		return err
	}
	for path, text := range files {
		path = filepath.Join(over, path)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			return err
		}
	}
	_, err = output("unshare", "--mount", "sh", "-c", bootScript, "sh", over, machine, at.netsy)
	// Many containers lack the mounts or control groups for it; systemd then stops where it is, without an end.
	if err != nil && !strings.Contains(err.Error(), booted) {
		cannotBoot = ignored("systemd does not boot in a container here: " + lastLine(err))
		return cannotBoot
	}
	return err
}

// Starts a node, waits until it is ready, and stops it.
func serves(command *exec.Cmd, health string) error {
	var log strings.Builder
	command.Stderr = &log
	if err := command.Start(); err != nil {
		return err
	}
	ended := make(chan error, 1)
	go func() { ended <- command.Wait() }()
	said := "nothing"
	for begun := time.Now(); time.Since(begun) < 30*time.Second; time.Sleep(100 * time.Millisecond) {
		select {
		case err := <-ended:
			return fmt.Errorf("ended before it was ready: %v\n%s", err, log.String())
		default:
		}
		status, text := ask("http://"+health+"/readyz", 8*time.Second)
		if status != http.StatusOK {
			said = text
			continue
		}
		command.Process.Signal(syscall.SIGTERM)
		select {
		case err := <-ended:
			if err != nil {
				return fmt.Errorf("did not stop well: %w\n%s", err, log.String())
			}
			return nil
		case <-time.After(time.Minute):
			command.Process.Kill()
			<-ended
			return fmt.Errorf("still ran a minute after SIGTERM\n%s", log.String())
		}
	}
	command.Process.Kill()
	<-ended
	return fmt.Errorf("not ready after 30 s, /readyz said %s\n%s", said, log.String())
}

func freeAddress() (string, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	defer listener.Close()
	return listener.Addr().String(), nil
}
