package main

import (
	"path/filepath"
	"strings"
)

// The S3 mock has one bucket, and the machine has only loopback.
var hostSettings = strings.NewReplacer("s3://", "s3://test/", "10.0.0.", "127.0.0.")

// Starts the S3 mock, which exits at the end of its input.
const workstation = `
chmod 755 etcdctl netsy-harness
export HOME="$PWD" PATH="$PWD:$PATH"
sleep infinity | netsy-harness --nodes 0 --store fake --store-address 127.0.0.1:9000 >store.log &
until grep --quiet endpoint store.log; do sleep 0.1; done
`

// Selects the mock, where the manual has the reader name a store of their own.
const ownStore = `
printf '%s\n' AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ALLOW_HTTP=true AWS_EC2_METADATA_DISABLED=true | tee -a nodes.env backup.env
`

const copyToMachine = "\nln -s ~/netsy ~/netsy.service ~/netsy-backup.* .\n"

const awaitUnit = `
until journalctl --unit=netsy | grep --quiet 'ready to serve client requests'; do sleep 0.1; done
`

// The job has copied the delete, which the first backup lacks.
const hostsOutcome = `
test "$(etcdctl get --print-value-only hello)" = world
systemctl is-active netsy-backup.timer
until journalctl --unit=netsy-backup | grep 'reaches revision [34]'; do sleep 0.1; done
test "$(systemctl show --property=NRestarts --value netsy)" = 0
systemctl stop netsy
test "$(systemctl show --property=Result --value netsy)" = success
`

// One member runs under systemd, and the two others as in the manual's rehearsal.
func (at places) threeMembers() error {
	const configure, use = "### Configure the members", "### Start and use the members"
	return at.hostSetup("three-members", func(p *page) []string {
		return []string{
			p.block(configure, 1), p.block(configure, 2), copyToMachine, p.block("## Start a node with systemd", 1),
			"(" + p.block(use, 2) + ") &", "(" + p.block(use, 3) + ") &", awaitUnit,
			p.block(use, 4), p.block(use, 5), p.block(use, 6), p.block(use, 7), "etcdctl endpoint health\n",
		}
	})
}

func (at places) oneNode() error {
	const use = "### Start and use the node"
	return at.hostSetup("one-node", func(p *page) []string {
		start := strings.Replace(p.block("## Start a node with systemd", 1), "netsy etcd", "netsy server --cluster-id small", 1)
		return []string{p.block("### Configure the node", 1), copyToMachine, start, awaitUnit, p.block(use, 2), p.block(use, 3), p.block(use, 4)}
	})
}

// Follows a setup for plain hosts in docs/setups.md, with the node and the backup under systemd. The docs suite runs only
// their rehearsal.
func (at places) hostSetup(name string, steps func(*page) []string) error {
	p, err := at.page("setups.md")
	if err != nil {
		return err
	}
	script := workstation + p.block("## Before you start", 1) + hostSettings.Replace(p.block("## Settings for plain hosts", 1)) + ownStore +
		strings.Join(steps(p), "\n") + p.block("## Schedule the backup", 1) + hostsOutcome
	if p.missing != nil {
		return p.missing
	}
	harness, err := output(filepath.Join(at.deploy, "../scripts/harness-path"))
	if err != nil {
		return ignored("there is no netsy-harness: " + lastLine(err))
	}
	files, err := homeFiles(strings.TrimSpace(harness), filepath.Join(at.etcd, "bin/etcdctl"),
		filepath.Join(at.deploy, "systemd/netsy-backup.service"), filepath.Join(at.deploy, "systemd/netsy-backup.timer"))
	if err != nil {
		return err
	}
	return at.boot(name, files, script)
}
