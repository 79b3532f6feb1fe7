"""A real cluster and a real Prometheus: things go wrong, and alerts tell of them."""

import ctypes
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from .client import Client, Load, Refused
from .dashboard import Dashboard, filled_in
from .harness import Harness
from .processes import LIBC, wait_until
from .prometheus import Prometheus, seconds
from .promql import asked

# A minute in the rules is a second here: each `for` and each [range] is that much shorter.
FASTER = 60
# A rate needs a few samples, of which there is one a second.
RANGE_MIN_S = 5
FIRES_WITHIN_S = 120
OVER_WITHIN_S = 120
READY_WITHIN_S = 120
# A node that starts knows no Primary for a moment, and three seconds count as minutes here.
STARTING = {"NetsyNodeNotReady"}
CLONE_NEWNS = 0x00020000
DISK_MIB = 256
FILL_BYTES = 240_000
SETTINGS = {
    # Small enough to be filled, and compacted soon.
    "limits": {"db_bytes_max": "16 MiB", "prefix_bytes_max": {"tenants/*/": "1 MiB"}},
    "compaction_interval": "2s",
    "compaction_retention": "1s",
    "snapshot": {"threshold_records": 100},
}


def faster(rules):
    """The rules' text with shorter times; figures that are compared with stay."""
    rules = re.sub(r"(?<=for: )\w+", lambda found: f"{max(1, int(seconds(found[0]) / FASTER))}s", rules)
    return re.sub(r"(?<=\[)\w+(?=\])", lambda found: f"{max(RANGE_MIN_S, int(seconds(found[0]) / FASTER))}s", rules)


def small_disks(folder: Path) -> list[Path]:
    """Mounts a file system for each node, so that no alert depends on how full the machine's disk is.

    The mounts end with this process. Returns none without the right to mount."""
    disks = [folder / name / "data" for name in ("n1", "n2", "n3")]
    if LIBC.unshare(CLONE_NEWNS) != 0:
        print(f"the nodes share the machine's disk: {os.strerror(ctypes.get_errno())}", flush=True)
        return []
    commands = [["mount", "--make-rprivate", "/"]]
    for disk in disks:
        disk.mkdir(parents=True)
        commands.append(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "netsy-check", str(disk)])
    for command in commands:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            print(f"the nodes share the machine's disk: {done.stderr.strip()}", flush=True)
            return []
    return disks


def refused(node, client):
    """A write that waits until the node gives it up."""
    try:
        client.run(node.client, "put", "refused", "x")
    except Refused:
        return
    raise AssertionError(f"{node.name} took a write without a quorum")


class Live:
    """The checks are its methods that begin with `check_`, in their order; each gives what is wrong."""

    def __init__(self, here, netsy, tools):
        self.here = here
        self.dashboard = Dashboard(here / "netsy-dashboard.json")
        self.folder = Path(tempfile.mkdtemp(prefix="netsy-grafana-"))
        self.disks = small_disks(self.folder)
        self.cluster = Harness([f"--program={netsy}", f"--dir={self.folder}", "--tls", "--store=fake", f"--config={json.dumps(SETTINGS)}"])
        tls = self.cluster.tls
        self.client = Client([str(tools / "bin/etcdctl"), f"--cacert={tls['ca']}", f"--cert={tls['cert']}", f"--key={tls['key']}"])
        self.load = Load(self.client, [node.client for node in self.cluster.nodes])
        self.prometheus = None
        self.begun, self.provoked = time.time(), set()

    def begin(self):
        rules = self.folder / "netsy-alerts.yaml"
        rules.write_text(faster((self.here / "netsy-alerts.yaml").read_text()))
        self.prometheus = Prometheus(self.folder / "prometheus", [rules], [node.health for node in self.cluster.nodes])
        try:
            wait_until("the cluster is well", READY_WITHIN_S, self.is_well)
        except AssertionError as error:
            names = {alert["labels"]["alertname"] for alert in self.prometheus.active()}
            raise AssertionError(f"{error}; firing or pending: {sorted(names)}") from error

    def close(self, keep):
        self.load.stop()
        if self.prometheus:
            self.prometheus.stop()
        self.cluster.close()
        for disk in self.disks:
            subprocess.run(["umount", str(disk)], check=True)
        if keep:
            print(f"logs are in {self.folder}")
        else:
            shutil.rmtree(self.folder)

    def firing(self):
        """{(alert, instance or None)}"""
        return {(alert["labels"]["alertname"], alert["labels"].get("instance")) for alert in self.prometheus.firing()}

    def primary(self):
        found = self.prometheus.query("etcd_server_is_leader == 1")
        assert len(found) == 1, f"{len(found)} nodes say that they are Primary"
        return next(node for node in self.cluster.nodes if node.health == found[0]["metric"]["instance"])

    def replicas(self):
        primary = self.primary()
        return [node for node in self.cluster.nodes if node is not primary]

    def is_well(self):
        """All nodes run and serve, the Primary hears of the others, and no alert is firing or pending."""
        self.cluster.run("check")
        full = self.prometheus.query("sum(netsy_ready) == 3 and max(netsy_primary_healthy_replicas) == 2")
        # A pending alert could fire during the next check, which would be blamed for it.
        return bool(full) and not self.prometheus.active()

    def provoke(self, expected, mend, tolerated=()):
        """Waits for alerts, mends what is broken, and waits until they are over. `expected` are those that must fire, as
        (name, node or None); `tolerated` the names of those that may; any other is wrong."""
        expected = {(name, node and node.health) for name, node in expected}
        seen = set()

        def all_fire():
            seen.update(self.firing())
            return expected <= seen

        begun = time.monotonic()
        try:
            while not all_fire():
                if time.monotonic() - begun > FIRES_WITHIN_S:
                    yield from (f"{name} does not fire for {node or 'the cluster'}" for name, node in sorted(expected - seen, key=str))
                    break
                time.sleep(0.5)
        finally:
            mend()
        took = time.monotonic() - begun

        def is_over():
            seen.update(self.firing())
            return self.is_well()

        over = wait_until("the cluster is well and no alert is firing or pending", OVER_WITHIN_S, is_over)
        print(f"  {', '.join(sorted({name for name, _ in expected}))}: after {took:.0f} s; over {over:.0f} s after it was mended", flush=True)
        self.provoked |= {name for name, _ in seen}
        wrong = {alert for alert in seen - expected if alert[0] not in tolerated}
        yield from (f"{name} fires for {node or 'the cluster'}, too" for name, node in sorted(wrong, key=str))

    def check_a_healthy_cluster_is_silent(self):
        for _ in range(20):
            yield from (f"{name} fires for {node or 'the cluster'}" for name, node in self.firing())
            time.sleep(0.5)

    def check_node_lost(self):
        node = self.replicas()[0]
        self.cluster.kill(node)
        yield from self.provoke([("NetsyNodeDown", node), ("NetsyNoSpareNode", None)], lambda: self.cluster.start(node), STARTING)

    def check_primary_lost(self):
        node = self.primary()
        self.cluster.kill(node)
        expected = [("NetsyNodeDown", node), ("NetsyPrimaryLost", node), ("NetsyNoSpareNode", None)]
        yield from self.provoke(expected, lambda: self.cluster.start(node), STARTING)

    def check_quorum_lost(self):
        primary, (first, last) = self.primary(), self.replicas()
        # The Primary second: otherwise the two that are left elect another.
        self.cluster.kill(first, primary)

        def mend():
            try:
                # Also so that there is a call that failed.
                refused(last, self.client)
            finally:
                self.cluster.start(first, primary)

        expected = [("NetsyQuorumLost", None), ("NetsyNodeNotReady", last), ("NetsyNodeDown", first), ("NetsyNodeDown", primary)]
        tolerated = {"NetsyPrimaryLost", "NetsyNoPrimary", "NetsyRequestsFail", "NetsyNoSpareNode"}
        yield from self.provoke(expected, mend, tolerated | STARTING)

    def check_all_lost(self):
        self.cluster.kill(*self.cluster.nodes)
        tolerated = {"NetsyNodeDown", "NetsyPrimaryLost", "NetsyNodeNotReady", "NetsyNoPrimary", "NetsyQuorumLost", "NetsyNoSpareNode"}
        yield from self.provoke([("NetsyClusterDown", None)], lambda: self.cluster.start(*self.cluster.nodes), tolerated)

    def check_bucket_away(self):
        self.cluster.run("pause store")
        expected = [("NetsyBucketDown", None), ("NetsyUnarchived", None)]
        # The disks are small, so the backlog's growth may be enough to predict a full disk.
        yield from self.provoke(expected, lambda: self.cluster.run("resume store"), {"NetsyBackgroundWorkFails", "NetsyBacklogFillsDisk"})

    def check_disk_nearly_full(self):
        if not self.disks:
            yield "needs the right to mount a file system (root)"
            return
        ballast = self.disks[-1] / "ballast"
        free = shutil.disk_usage(self.disks[-1]).free
        with ballast.open("wb") as file:
            for _ in range((free - DISK_MIB * 2**20 // 20) >> 20):
                file.write(bytes(1 << 20))
        yield from self.provoke([("NetsyDiskNearlyFull", self.cluster.nodes[-1])], ballast.unlink)

    def check_database_nearly_full(self):
        address = self.primary().client
        written = 0
        while not self.prometheus.query("min(etcd_mvcc_db_total_size_in_use_in_bytes / etcd_server_quota_backend_bytes) > 0.87"):
            self.client.run(address, "put", f"fill/{written:06}", stdin="x" * FILL_BYTES)
            written += 1
            # The database is measured now and then.
            time.sleep(0.5)
        expected = [("NetsyDatabaseNearlyFull", node) for node in self.cluster.nodes]
        yield from self.provoke(expected, lambda: self.client.run(address, "del", "--prefix", "fill/"))

    def check_prefix_nearly_full(self):
        address = self.primary().client
        for number in range(2**20 // FILL_BYTES):
            self.client.run(address, "put", f"tenants/a/{number}", stdin="x" * FILL_BYTES)
        yield from self.provoke([("NetsyPrefixNearlyFull", None)], lambda: self.client.run(address, "del", "--prefix", "tenants/"))

    def check_every_series_was_there(self):
        """With the labels that are asked for; last, as some are there only once something went wrong."""
        expressions = [(alert["name"], alert["query"]) for alert in self.prometheus.alerts()]
        expressions += [(where, filled_in(query)) for where, query in self.dashboard.queries()]
        for where, expression in expressions:
            # No backup follower runs here; its own test scrapes its metrics.
            if "netsy_backup_" in expression:
                continue
            for selector in asked(expression)[0]:
                if not self.prometheus.ask("series", **{"match[]": selector.text, "start": self.begun}):
                    yield f"{where}: no {selector.text}"

    def check_every_panel_showed_something(self):
        for where, query in self.dashboard.queries():
            range_query = {"query": filled_in(query), "start": self.begun, "end": time.time(), "step": 5}
            if not self.prometheus.ask("query_range", **range_query)["result"]:
                yield f"{where} shows nothing"
        left = sorted({alert["name"] for alert in self.prometheus.alerts()} - self.provoked)
        print(f"  seen to fire in unit tests only: {', '.join(left)}", flush=True)
