package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Installs Debian's etcd under systemd, then types the manual's commands that replace it with netsy and bring it back.
func (at places) debianEtcd() error {
	if _, err := exec.LookPath("apt-get"); err != nil {
		return ignored("there is no apt-get")
	}
	page, err := at.page("replace-etcd.md")
	if err != nil {
		return err
	}
	replace, rollBack := page.block("## Plain hosts", 1), page.block("### Roll back", 1)
	if page.missing != nil {
		return page.missing
	}
	files, err := at.debianPackages("etcd-server", "etcd-client")
	if err != nil {
		return err
	}
	// No step waits or retries after a start: with Type=notify, systemctl returns only once the member serves.
	return at.boot("debian-etcd", files, `
trap 'journalctl --no-pager --unit=etcd' ERR
property() { systemctl show --property="$1" --value etcd; }
program() { readlink "/proc/$(property MainPID)/exe"; }
get() { etcdctl --dial-timeout=30s --command-timeout=30s get --print-value-only "$1"; }
dpkg --install ./*.deb
systemctl start etcd
test "$(property Type)" = notify
etcdctl --command-timeout=30s put written-by etcd
install netsy /usr/local/bin/netsy

`+strings.ReplaceAll(replace, "s3://my-bucket/", "file:///var/lib/etcd/")+`
curl --fail --silent --show-error http://127.0.0.1:2379/health
test "$(program)" = /usr/local/bin/netsy
test "$(stat --format=%U "/proc/$(property MainPID)")" = etcd
test -e /var/lib/etcd/prod/cluster.json
test "$(get written-by)" = etcd
etcdctl --command-timeout=30s put written-by netsy

systemctl kill --signal=KILL etcd
until test "$(property NRestarts) $(property ActiveState)" = "1 active"; do sleep 0.1; done
test "$(get written-by)" = netsy

dpkg --install etcd-server*.deb
systemctl restart etcd
test "$(program)" = /usr/local/bin/netsy
systemctl stop etcd
test "$(property Result)" = success

`+rollBack+`
test "$(program)" = /usr/bin/etcd
test "$(get written-by)" = etcd
`)
}

// Downloads packages, as files for /root of a booted machine.
func (at places) debianPackages(names ...string) (map[string]string, error) {
	folder := filepath.Join(at.work, "packages")
	if err := os.Mkdir(folder, 0o755); err != nil {
		return nil, err
	}
	if _, err := output("env", append([]string{"--chdir", folder, "apt-get", "download"}, names...)...); err != nil {
		return nil, ignored("apt-get cannot download etcd: " + lastLine(err))
	}
	packages, err := filepath.Glob(filepath.Join(folder, "*.deb"))
	if err != nil {
		return nil, err
	}
	return homeFiles(packages...)
}

// Reads files for the directory in which a booted machine runs its script.
func homeFiles(paths ...string) (map[string]string, error) {
	files := map[string]string{}
	for _, path := range paths {
		content, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		files["/root/"+filepath.Base(path)] = string(content)
	}
	return files, nil
}
