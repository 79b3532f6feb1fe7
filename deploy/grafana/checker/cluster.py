"""Three real nodes on loopback, with mutual TLS."""

import json
import os
import subprocess

from .processes import Process, free_port

NAMES = ("n1", "n2", "n3")
SETTINGS = {
    "cluster_id": "check",
    # Small enough to be filled, and compacted soon.
    "limits": {"db_bytes_max": "16 MiB"},
    "compaction_interval": "2s",
    "compaction_retention": "1s",
    "snapshot": {"threshold_records": 100},
}


def certificates(program, folder):
    """A CA's folder with a certificate for each node, and etcdctl's TLS options."""
    made = folder / "certs"
    nodes = [["node", name, "--host", "127.0.0.1"] for name in NAMES]
    for command in (["ca", "--cluster-id", SETTINGS["cluster_id"]], *nodes, ["client", "load"]):
        subprocess.run([program, "certs", *command, "--dir", str(made)], check=True, capture_output=True)
    return made, [f"--cacert={made}/ca.crt", f"--cert={made}/client-load.crt", f"--key={made}/client-load.key"]


class Node:
    def __init__(self, program, name, folder, data, certs):
        self.name, self.data = name, data
        self.client, peer, self.health = (f"127.0.0.1:{free_port()}" for _ in range(3))
        environment = {name: value for name, value in os.environ.items() if not name.startswith("NETSY_")}
        environment |= {"AWS_ACCESS_KEY_ID": "check", "AWS_SECRET_ACCESS_KEY": "check"}
        self.process = Process(name, [
            program, "server", "--config", str(folder / "cluster.json"), "--node-id", name, "--data-dir", str(data),
            "--bind-client", self.client, "--bind-peer", peer, "--bind-health", self.health,
            "--tls-ca-cert", str(certs / "ca.crt"),
            "--tls-server-cert", str(certs / f"node-{name}.crt"), "--tls-server-key", str(certs / f"node-{name}.key"),
        ], folder / f"{name}.log", environment)


class Cluster:
    def __init__(self, program, folder, storage, small_disk=None):
        """The last node's data is on `small_disk`, if there is one."""
        (folder / "cluster.json").write_text(json.dumps(SETTINGS | {"storage": storage}))
        certs, self.tls = certificates(program, folder)
        data = [folder / name for name in NAMES]
        if small_disk:
            data[-1] = small_disk / "n3"
        self.nodes = [Node(program, name, folder, path, certs) for name, path in zip(NAMES, data)]
        for node in self.nodes:
            node.process.start()

    def at(self, health):
        """The node whose health port that is."""
        return next(node for node in self.nodes if node.health == health)

    def stop(self):
        for node in self.nodes:
            node.process.kill()
