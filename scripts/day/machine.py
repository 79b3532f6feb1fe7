"""Machines with names and disks of their own that run netsy, and the object store."""

import json
import os
import subprocess
from pathlib import Path

from checker.harness import Harness
from checker.processes import Process

ROOT = Path(__file__).resolve().parents[2]
DOMAIN = "example.org"
STORE, STORE_ADDRESS = f"seaweedfs.{DOMAIN}", "10.0.0.100"
STORE_PORT = 9000
STORE_URL = f"http://{STORE}:{STORE_PORT}"
# Those of the harness's SeaweedFS.
KEYS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "testtest"}


def network(machines, folder):
    """Addresses, and names for them. They are those of this script's own network and mounts."""
    names = {STORE: STORE_ADDRESS} | {machine.host: machine.address for machine in machines}
    for address in names.values():
        subprocess.run(["ip", "address", "add", f"{address}/32", "dev", "lo"], check=True)
    hosts = folder / "hosts"
    hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in names.items()))
    subprocess.run(["mount", "--bind", str(hosts), "/etc/hosts"], check=True)


def start_store(folder: Path) -> Harness:
    return Harness(["--nodes=0", "--store=seaweedfs", f"--store-address={STORE_ADDRESS}:{STORE_PORT}", f"--dir={folder}"])


def cluster_file(bucket):
    """As docs/object-stores.md has it for SeaweedFS, but without TLS to the store."""
    storage = {
        "provider": "s3", "bucket_name": bucket, "endpoint": STORE_URL, "allow_http": True, "region": "us-east-1",
        "encryption": "none",
    }
    return json.dumps({"cluster_id": "prod-1", "storage": storage}, indent=2)


class Machine:
    """Runs what deploy/systemd/netsy.service does, with the settings of deploy/systemd/netsy.env."""

    def __init__(self, number, folder):
        self.number, self.name = number, f"n{number}"
        self.host, self.address = f"{self.name}.{DOMAIN}", f"10.0.0.{number}"
        # Its file system, as far as netsy goes.
        root = folder / self.name
        self.disk = root / "var/lib/netsy"
        for made in (self.disk, root / "etc/netsy/tls"):
            made.mkdir(parents=True)
        text = (ROOT / "deploy/systemd/netsy.env").read_text().replace("/etc/netsy", f"{root}/etc/netsy").replace("n1", self.name)
        settings = dict(line.split("=", 1) for line in text.splitlines() if line and not line.startswith("#"))
        # All machines are on this one, each at an address of its own.
        ports = {"CLIENT": 2379, "PEER": 2380, "HEALTH": 8080}
        settings |= {f"NETSY_BIND_{what}": f"{self.address}:{port}" for what, port in ports.items()}
        settings |= {"NETSY_DATA_DIR": str(self.disk), "PATH": os.environ["PATH"]}
        self.process = Process(self.name, ["netsy", "server"], folder / f"{self.name}.log", settings | KEYS)

    def small_disk(self, mib):
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "netsy-day", str(self.disk)], check=True)
