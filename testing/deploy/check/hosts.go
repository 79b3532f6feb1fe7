package main

import (
	"path/filepath"
	"strings"
)

// The machine has only loopback.
var hostSettings = strings.NewReplacer("10.0.0.", "127.0.0.")

// Starts a store that enforces the manual's policies for $prefix.
const workstation = `
chmod 755 etcdctl weed
export HOME="$PWD" PATH="$PWD:$PATH"
source common.sh
source store.sh
store_start ~/store security.md "$prefix"
# Its graceful stop takes half a minute.
trap 'kill -KILL "$store_pid"' EXIT
`

// Selects that store, where the manual has the reader name a store of their own.
const ownStore = `
printf '%s\n' AWS_ENDPOINT_URL=http://127.0.0.1:$store_port AWS_ALLOW_HTTP=true AWS_EC2_METADATA_DISABLED=true |
  tee -a nodes.env backup.env restore.env
`

const copyToMachine = "ln -s ~/netsy ~/netsy.service ~/netsy-backup.* .\n"

const awaitUnit = `
invocation="$(systemctl show --property=InvocationID --value netsy)"
until journalctl "_SYSTEMD_INVOCATION_ID=$invocation" | grep 'ready to serve client requests'; do sleep 0.1; done
`

// Only the job under systemd can copy this key, and only the restore can bring it back.
const lastWrite = `
etcdctl put last write
until netsy history last | grep -w write; do sleep 0.1; done
`

const unitsAreHealthy = `
systemctl is-active netsy-backup.timer
test "$(systemctl show --property=Result --value netsy-backup)" = success
test "$(systemctl show --property=NRestarts --value netsy)" = 0
`

// Leaves the workstation's directory and the backup.
const loseEverything = `
systemctl disable --now netsy-backup.timer
systemctl disable netsy
systemctl kill --kill-whom=main --signal=KILL netsy
systemctl stop netsy
for member in ${others:-}; do crash "$member"; done
others=
rm -r /etc/netsy{,-backup} /var/lib/netsy{,-backup} /etc/systemd/system/netsy* /usr/local/bin/netsy
userdel netsy
userdel netsy-backup
store_lose_bucket
`

// The job has backed up the restored cluster.
const restored = `
prints world etcdctl get --print-value-only hello
prints write etcdctl get --print-value-only last
(set -a && . ../restore.env && netsy verify "$BACKUPS/$prefix/2") | grep "is intact: cluster $prefix, 2 keys"
`

const stopsCleanly = `
systemctl stop netsy
test "$(systemctl show --property=Result --value netsy)" = success
`

// The restore has kept the users and roles.
const applicationIsRestricted = `
(netsy recover --lost n2 2>&1 || true) | grep 'permission denied'
`

// n1 runs under systemd, and n2 is the only one of the others.
const anyOneOfThreeFails = `
within 60 netsy status --check
kill -STOP "$store_pid"
within 60 etcdctl put without/bucket value
kill -CONT "$store_pid"

within 60 netsy status --check
systemctl stop netsy
ETCDCTL_ENDPOINTS=https://$N2:2379 within 60 etcdctl put without/n1 value
systemctl start netsy

within 60 netsy status --check
crash $others
ETCDCTL_ENDPOINTS=https://$N1:2379 within 60 etcdctl put without/n2 value
prints 'value value value' xargs < <(etcdctl get --print-value-only --prefix without/)
`

// A setup for plain hosts, as shell commands.
type hostSetup struct {
	name, prefix string
	// `start` installs the machines and waits until the cluster serves.
	configure, start, use, drill, outcome string
}

// One member runs under systemd, and the others as in the manual's rehearsal.
func members(p *page, name string, count int) hostSetup {
	const configure, use, drill = "### Configure the members", "### Start and use the members", "### Drill: restore the members"
	start := p.block("## Start a node with systemd", 1)
	for member := 2; member <= count; member++ {
		start += "(" + strings.Replace(p.block(use, member), "netsy etcd", "exec netsy etcd", 1) + `) & others="${others:-} $!"` + "\n"
	}
	return hostSetup{
		name:      name,
		prefix:    "prod",
		configure: p.block(configure, 1) + p.block(configure, 2),
		start:     start + awaitUnit,
		use:       p.block(use, 4) + p.block(use, 5) + p.block(use, 6) + p.block(use, 7) + applicationIsRestricted,
		drill:     p.block(drill, 2),
		outcome:   "within 60 etcdctl endpoint health\n" + applicationIsRestricted,
	}
}

func (at places) threeMembers() error {
	return at.follow(func(p *page) hostSetup { return members(p, "three-members", 3) })
}

func (at places) twoMembers() error {
	withoutThird := strings.NewReplacer(" n3=$N3", "", ",n3=https://$N3:2380", "", ",https://$N3:2379", "")
	return at.follow(func(p *page) hostSetup {
		p.text = withoutThird.Replace(p.text)
		setup := members(p, "two-members", 2)
		setup.outcome += anyOneOfThreeFails
		return setup
	})
}

func (at places) oneNode() error {
	const use = "### Start and use the node"
	return at.follow(func(p *page) hostSetup {
		return hostSetup{
			name:      "one-node",
			prefix:    "small",
			configure: p.block("### Configure the node", 1),
			start:     strings.Replace(p.block("## Start a node with systemd", 1), "netsy etcd", "netsy server --cluster-id small --quorum 0", 1) + awaitUnit,
			use:       p.block(use, 2) + p.block(use, 3) + p.block(use, 4),
			drill:     p.block("### Drill: restore the node", 2),
			outcome:   stopsCleanly,
		}
	})
}

// Follows a setup for plain hosts in docs/setups.md through its drill, with the node and the backup under systemd. The docs
// suite runs only their rehearsal.
func (at places) follow(read func(*page) hostSetup) error {
	p, err := at.page("setups.md")
	if err != nil {
		return err
	}
	setup := read(p)
	schedule := p.block("## Schedule the backup", 1) + unitsAreHealthy
	script := strings.Join([]string{
		"prefix=" + setup.prefix, workstation,
		p.block("## Before you start", 1), hostSettings.Replace(p.block("## Settings for plain hosts", 1)), ownStore,
		setup.configure, copyToMachine, setup.start, setup.use, lastWrite, schedule,
		loseEverything, setup.drill, setup.start, schedule, restored, setup.outcome,
	}, "\n")
	if p.missing != nil {
		return p.missing
	}

	paths := []string{at.weed, filepath.Join(at.etcd, "bin/etcdctl")}
	for _, path := range []string{"systemd/netsy-backup.service", "systemd/netsy-backup.timer", "../docs/security.md",
		"../conformance/clients/common.sh", "../conformance/seaweedfs/store.sh"} {
		paths = append(paths, filepath.Join(at.deploy, path))
	}
	files, err := homeFiles(paths...)
	if err != nil {
		return err
	}
	return at.boot(setup.name, files, script)
}
