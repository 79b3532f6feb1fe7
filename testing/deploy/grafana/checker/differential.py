"""The same load and faults on real etcd and on `netsy etcd` must give the same metrics and fire the same alerts."""

import fnmatch
import json
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from .harness import Node
from .mixin import WINDOW_S, write_rules
from .monitored import Monitored
from .processes import Process

WITHIN_S = 120
# The load changes each of these on both servers, by the same amount in every series.
COMPARED = [
    "etcd_debugging_lease_granted_total",
    "etcd_debugging_lease_revoked_total",
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count",
    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds_count",
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_server_lease_expired_total",
    "etcd_disk_backend_snapshot_duration_seconds_count",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_put_total",
    "etcd_mvcc_range_total",
    "etcd_mvcc_txn_total",
    "etcd_server_client_requests_total",
    "grpc_server_handled_total",
    "grpc_server_started_total",
]
# Every member of a cluster has the same value.
REPLICATED = [
    "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_mvcc_keys_total",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_put_total",
]
WATCHING = ["etcd_debugging_mvcc_watch_stream_total", "etcd_debugging_mvcc_watcher_total"]


def settle(what: str, observe: Callable[[], object], expected: Callable[[], object]) -> None:
    deadline = time.monotonic() + WITHIN_S
    while (found := observe()) != (wanted := expected()):
        if time.monotonic() > deadline:
            if isinstance(found, dict) and isinstance(wanted, dict):
                same = found.items() & wanted.items()
                found, wanted = [sorted(item for item in side.items() if item not in same) for side in (found, wanted)]
            raise AssertionError(f"{what}: {found}, expected {wanted}")
        time.sleep(0.2)


def await_total(cluster: Monitored, prefix: str, nodes: list[Node], value: float) -> None:
    settle(f"{prefix} in {cluster.folder}", lambda: cluster.total(prefix, nodes), lambda: value)


def await_alerts(cluster: Monitored, *names: str) -> None:
    settle(f"alerts in {cluster.folder}", cluster.alerts, lambda: set(names))


def changes(before: Mapping[str, float], after: Mapping[str, float], names: list[str]) -> dict[str, float]:
    # A server that has not compacted yet reports -1 or 0.
    moved = {series: value - max(before.get(series, 0), 0) for series, value in after.items()}
    return {series: by for series, by in moved.items() if by and series.partition("{")[0] in names}


def write_and_delete(cluster: Monitored) -> None:
    for number in range(8):
        cluster.run("put", f"key/{number % 6}", "value")
    cluster.run("del", "key/0")
    cluster.run("del", "key/1", "key/3")
    cluster.run("txn", stdin='version("key/3") > "0"\n\nput key/3 other\ndel key/4\n\nget key/3\n\n')
    lease = cluster.run("lease", "grant", "3600").split()[1]
    for key in ("leased/1", "leased/2"):
        cluster.run("put", key, "value", f"--lease={lease}")
    cluster.run("lease", "revoke", lease)
    revision = json.loads(cluster.run("put", "last", "value", "-w", "json"))["header"]["revision"]
    cluster.run("compact", "--physical", str(revision))


def read_and_fail(cluster: Monitored) -> None:
    cluster.run("get", "--prefix", "key/")
    cluster.run("get", "key/3", "--consistency=s")
    cluster.run("txn", stdin='version("key/3") > "0"\n\nget key/3\n\n\n')
    cluster.run("txn", stdin='version("key/3") = "0"\n\nput key/3 new\n\nget key/3\n\n')
    cluster.run("put", "key/3", "again", "--prev-kv")
    cluster.run("del", "nothing")
    cluster.run("put", "key/3", "value", "--lease=1", succeeds=False)
    cluster.run("snapshot", "save", str(cluster.folder / "snapshot.db"))
    cluster.run("lease", "grant", "1")
    await_total(cluster, "etcd_debugging_server_lease_expired_total", cluster.nodes, 1)


def vanish(cluster: Monitored) -> None:
    """Clients that are killed with a stream open."""
    lease = cluster.run("lease", "grant", "3600").split()[1]
    with ExitStack() as clients:
        for arguments in (["watch", "key/3"], ["watch", "--prefix", "key/"], ["lease", "keep-alive", lease]):
            client = Process("etcdctl", cluster.command(*arguments), cluster.folder / "clients.log", {})
            client.start()
            clients.callback(client.kill)
        for name in WATCHING:
            await_total(cluster, name, cluster.nodes, 2)
        await_total(cluster, "etcd_debugging_lease_renewed_total", cluster.nodes, 1)
    for name in WATCHING:
        await_total(cluster, name, cluster.nodes, 0)


def contend(cluster: Monitored) -> None:
    """One client waits for a lock that another holds for 0.5 s."""
    holder, waiter = (cluster.post("lease/grant", TTL=3600)["ID"] for _ in range(2))
    cluster.post("lock/lock", name="am9i", lease=holder)
    release = threading.Timer(0.5, lambda: cluster.post("lease/revoke", ID=holder))
    release.start()
    cluster.post("lock/lock", name="am9i", lease=waiter)
    release.join()
    cluster.post("lease/revoke", ID=waiter)


def families(cluster: Monitored) -> dict[str, tuple[str, frozenset[str]]]:
    """The type and the label names of each metric that has samples."""
    page = cluster.get(cluster.nodes[0], "/metrics")
    found = {}
    for name, kind in re.findall(r"^# TYPE (\w+) (\w+)$", page, re.MULTILINE):
        if sample := re.search(rf"^{name}(?:_count)?(\{{.*\}})? ", page, re.MULTILINE):
            found[name] = (kind, frozenset(re.findall(r'(\w+)="', sample[1] or "")))
    return found


class Differential:
    """The checks are its methods that begin with `check_`; each yields what is wrong, or raises AssertionError."""

    def __init__(self, here: Path, netsy: str, tools: Path) -> None:
        self.manual, self.netsy, self.bin = here.parent.parent / "docs/reference/metrics.md", netsy, tools / "etcd37/bin"
        self.folder = Path(tempfile.mkdtemp(prefix="netsy-grafana-"))
        self.rules = self.folder / "etcd-alerts.yaml"

    def begin(self) -> None:
        write_rules(self.rules)

    def close(self, keep: bool) -> None:
        if keep:
            print(f"logs are in {self.folder}")
        else:
            shutil.rmtree(self.folder)

    @contextmanager
    def both(self, name: str, nodes: int, *flags: str) -> Iterator[list[Monitored]]:
        """etcd, then netsy."""
        servers = {
            "etcd": ["--server=etcd", f"--program={self.bin / 'etcd'}"],
            "netsy": ["--command-line=etcd", f"--program={self.netsy}"],
        }
        with ExitStack() as running:
            clusters = []
            for server, arguments in servers.items():
                folder = self.folder / f"{name}-{server}"
                cluster = Monitored(folder, self.bin / "etcdctl", self.rules, [*arguments, f"--nodes={nodes}", "--", *flags])
                clusters.append(running.enter_context(closing(cluster)))
            yield clusters

    def check_the_same_load_gives_the_same_values(self) -> Iterator[str]:
        with self.both("load", 1) as (etcd, netsy):
            before = {cluster: cluster.samples(cluster.nodes[0]) for cluster in (etcd, netsy)}
            for cluster in (etcd, netsy):
                write_and_delete(cluster)
                read_and_fail(cluster)
                vanish(cluster)

            def changed(cluster: Monitored) -> dict[str, float]:
                found = changes(before[cluster], cluster.samples(cluster.nodes[0]), COMPARED)
                if cluster is etcd:
                    # Its Compact reads a key to learn the revision.
                    found["etcd_mvcc_range_total"] -= 1
                return found

            settle("changes on netsy", lambda: changed(netsy), lambda: changed(etcd))
            moved = {series.partition("{")[0] for series in changed(etcd)}
            yield from (f"the load does not change {name}" for name in COMPARED if name not in moved)

    def check_every_member_counts_writes(self) -> Iterator[str]:
        with self.both("members", 3) as (etcd, netsy):
            for cluster in (etcd, netsy):
                write_and_delete(cluster)

            def values(cluster: Monitored) -> list[dict[str, float]]:
                return [changes({}, cluster.samples(node), REPLICATED) for node in cluster.nodes]

            settle("members of netsy", lambda: values(netsy), lambda: values(etcd))
            yield from (f"the load does not change {name}" for name in REPLICATED if name not in values(etcd)[0])

    def check_every_metric_of_etcd_is_exported_or_explained(self) -> Iterator[str]:
        section = self.manual.read_text().split("## etcd metrics that netsy lacks")[1].split("\n## ")[0]
        lacking = [name for row in re.findall(r"^\|[^|]*\|([^|]*)\|", section, re.MULTILINE) for name in re.findall("`(.+?)`", row)]
        with self.both("families", 3, "--metrics=extensive") as clusters:
            for cluster in clusters:
                write_and_delete(cluster)
                cluster.get(cluster.nodes[0], "/readyz")
            etcd, netsy = map(families, clusters)
        for name, shape in etcd.items():
            is_explained = any(fnmatch.fnmatch(name, pattern) for pattern in lacking)
            if is_explained == (name in netsy):
                yield f"{name} is {'exported, but' if is_explained else 'neither exported nor'} listed as lacking"
            elif netsy.get(name, shape) != shape:
                yield f"{name} is {netsy[name]}, on etcd {shape}"

    def check_a_held_lock_pages_only_with_extensive_metrics(self) -> Iterator[str]:
        with self.both("default", 1) as default, self.both("extensive", 1, "--metrics=extensive") as extensive:

            def paged() -> list[bool]:
                for cluster in default + extensive:
                    contend(cluster)
                return ["etcdGRPCRequestsSlow" in cluster.alerts() for cluster in extensive]

            settle("a held lock pages with --metrics=extensive", paged, lambda: [True, True])
            for cluster in default:
                if cluster.prometheus.query(f'last_over_time(ALERTS{{grpc_method="Lock"}}[{WITHIN_S}s])'):
                    yield f"a held lock raises an alert in {cluster.folder}"

    def check_a_lost_member_fires_the_same_alerts(self) -> Iterator[str]:
        with self.both("lost", 3) as clusters:
            # A deleted pod gets SIGTERM.
            yield from self.lose(clusters, "kill", 1, {"PeerSendFailures", "EvenMemberCount"}, set())
            yield from self.lose(clusters, "stop", 1, {"PeerSendFailures", "EvenMemberCount"}, set())
            yield from self.lose(clusters, "kill", 2, {"PeerSendFailures", "etcdNoLeader"}, {"etcdInsufficientMembers"})

    @staticmethod
    def lose(clusters: list[Monitored], fault: str, lost: int, reported: set[str], static: set[str]) -> Iterator[str]:
        """Loses a follower, or a follower and the leader. The survivors fire `reported`. If the lost members stay scrape
        targets, `static` and etcdMembersDown fire too."""
        gone, left = {}, {}
        for cluster in clusters:
            await_alerts(cluster)
            await_total(cluster, "etcd_network_active_peers", cluster.nodes, 6)
            leader, first, second = cluster.leader_first()
            gone[cluster], left[cluster] = ([first], [leader, second]) if lost == 1 else ([first, leader], [second])
            for node in gone[cluster]:
                cluster.harness.run(f"{fault} {node.name}")
        for cluster in clusters:
            await_alerts(cluster, *reported, *static, "etcdMembersDown")
            await_total(cluster, "etcd_network_active_peers", left[cluster], (3 - lost) * (2 - lost))
            cluster.prometheus.scrape([node.client for node in left[cluster]])
        # Real alerts wait for minutes, so a burst of failures is not enough.
        time.sleep(2 * WINDOW_S)
        for cluster in clusters:
            await_alerts(cluster, *reported)
            if not cluster.total("etcd_network_disconnected_peers_total", left[cluster]):
                yield f"no disconnect is counted in {cluster.folder}"
            cluster.harness.start(*gone[cluster])
            for node in gone[cluster]:
                cluster.harness.run(f"ready {node.name}")
            cluster.prometheus.scrape([node.client for node in cluster.nodes])
