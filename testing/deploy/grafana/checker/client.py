"""Requests and background load, sent with etcdctl."""

import subprocess
import threading
from collections.abc import Sequence

# Longer than the 7 s after which a node rejects a write that no Primary accepts.
TIMEOUT_S = 30
LOAD_PAUSE_S = 0.5


class Refused(OSError):
    """A request failed before its deadline."""


class Client:
    def __init__(self, command: Sequence[str]) -> None:
        """`command` is etcdctl with its TLS options."""
        self.command = [*command, f"--command-timeout={TIMEOUT_S}s"]

    def run(self, address: str, *arguments: str, stdin: str = "") -> None:
        """Runs one etcdctl command against one node. Raises Refused or TimeoutError."""
        command = [*self.command, f"--endpoints=https://{address}", *arguments]
        # etcdctl rejects an option that an ETCDCTL_* variable also sets.
        done = subprocess.run(command, input=stdin, env={}, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            error = TimeoutError if "context deadline exceeded" in done.stderr else Refused
            raise error(f"etcdctl {arguments[0]} on {address}: {done.stderr.strip()}")


class Load:
    """Writes and reads through every node until stopped."""

    def __init__(self, client: Client, addresses: Sequence[str]) -> None:
        self.client, self.stopped = client, threading.Event()
        self.threads = [threading.Thread(target=self.run, args=(address,), daemon=True) for address in addresses]
        for thread in self.threads:
            thread.start()

    def run(self, address: str) -> None:
        while not self.stopped.wait(LOAD_PAUSE_S):
            try:
                self.client.run(address, "put", "load", "x" * 100)
                self.client.run(address, "get", "load")
            except OSError:
                # Nodes are killed on purpose; the cluster tests judge what clients see then.
                continue

    def stop(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()
