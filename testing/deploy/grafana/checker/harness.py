"""A cluster run by netsy-harness. docs/internals/testing.md describes the protocol."""

import json
import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[4]


@dataclass(frozen=True)
class Node:
    name: str
    client: str
    health: str


class Harness:
    def __init__(self, arguments: Sequence[str]) -> None:
        """Returns when every node is ready."""
        program = subprocess.run([ROOT / "scripts/harness-path"], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
        # The nodes would take NETSY_* variables as settings.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("NETSY_") or name == "NETSY_TOOLS"}
        self.process = subprocess.Popen([program, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, text=True)
        cluster = self.read()
        self.nodes = [Node(node["name"], node["client"], node["health"]) for node in cluster["nodes"]]
        self.tls: dict[str, str] = cluster["tls"] or {}

    def read(self) -> dict[str, Any]:
        assert self.process.stdout
        response: dict[str, Any] = json.loads(self.process.stdout.readline() or '{"error": "the harness exited"}')
        assert "error" not in response, response["error"]
        return response

    def run(self, command: str) -> None:
        """Raises AssertionError if the command fails."""
        print(command, file=self.process.stdin, flush=True)
        self.read()

    def start(self, *nodes: Node) -> None:
        for node in nodes:
            self.run(f"start {node.name}")

    def kill(self, *nodes: Node) -> None:
        for node in nodes:
            self.run(f"kill {node.name}")

    def close(self) -> None:
        """Kills the nodes and the store."""
        self.process.communicate()
