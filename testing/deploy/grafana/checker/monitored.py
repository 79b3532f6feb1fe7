"""A cluster of etcd or `netsy etcd`, with the clients and the Prometheus that a comparison needs."""

import gzip
import json
import re
import subprocess
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .harness import Harness, Node
from .prometheus import Prometheus

TIMEOUT_S = 60
# These report how busy the machine is.
LATENCY_ALERTS = {"etcdHighFsyncDurations", "etcdHighCommitDurations", "etcdMemberCommunicationSlow"}


class Monitored:
    def __init__(self, folder: Path, etcdctl: Path, rules: Path, arguments: Sequence[str]) -> None:
        """`arguments` are the harness's."""
        self.folder, self.etcdctl = folder, etcdctl
        folder.mkdir()
        self.harness = Harness([f"--dir={folder}", *arguments])
        self.nodes = self.harness.nodes
        self.prometheus = Prometheus(folder / "prometheus", [rules], [node.client for node in self.nodes])

    def close(self) -> None:
        self.prometheus.stop()
        self.harness.close()

    def command(self, *arguments: str) -> list[str]:
        return [str(self.etcdctl), f"--endpoints={self.nodes[0].client}", f"--command-timeout={TIMEOUT_S}s", *arguments]

    def run(self, *arguments: str, stdin: str = "", succeeds: bool = True) -> str:
        """Runs etcdctl against the first node."""
        done = subprocess.run(self.command(*arguments), input=stdin, env={}, capture_output=True, text=True, check=False)
        assert (done.returncode == 0) == succeeds, f"etcdctl {' '.join(arguments)} in {self.folder}: {done.stderr}"
        return done.stdout

    def post(self, path: str, **fields: object) -> dict[str, Any]:
        """Calls the first node's gateway."""
        url = f"http://{self.nodes[0].client}/v3/{path}"
        with urllib.request.urlopen(url, json.dumps(fields).encode(), TIMEOUT_S) as response:
            result: dict[str, Any] = json.load(response)
            return result

    def get(self, node: Node, path: str) -> str:
        request = urllib.request.Request(f"http://{node.client}{path}", headers={"Accept-Encoding": "gzip"})
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            body: bytes = response.read()
            return (gzip.decompress(body) if path == "/metrics" else body).decode()

    def samples(self, node: Node) -> dict[str, float]:
        """By series, with the labels sorted."""
        found = {}
        for line in self.get(node, "/metrics").splitlines():
            if not line.startswith("#"):
                series, value = line.rsplit(" ", 1)
                name, _, labels = series.partition("{")
                pairs = ",".join(sorted(re.findall(r'\w+="[^"]*"', labels)))
                found[f"{name}{{{pairs}}}" if pairs else name] = float(value)
        return found

    def total(self, prefix: str, nodes: Sequence[Node]) -> float:
        return sum(value for node in nodes for series, value in self.samples(node).items() if series.startswith(prefix))

    def leader_first(self) -> list[Node]:
        return sorted(self.nodes, key=lambda node: -self.samples(node)["etcd_server_is_leader"])

    def alerts(self) -> set[str]:
        """The alerts that fire, except those that a busy machine causes."""
        firing = [alert["labels"] for alert in self.prometheus.firing()]
        return {
            labels["alertname"]
            for labels in firing
            if labels["alertname"] not in LATENCY_ALERTS
            and (labels["alertname"] != "etcdGRPCRequestsSlow" or labels["grpc_method"] in ("Lock", "Campaign"))
        }
