"""Runs netsy's commands as an operator does."""

import json
import shlex
import subprocess
import urllib.request
from typing import NamedTuple

from .api import Key, Object
from .waiting import Stalled, wait_until

COMMAND_TIMEOUT_S = 300


class Outcome(NamedTuple):
    command: str
    status: int
    stdout: str
    stderr: str

    def __str__(self) -> str:
        return f"$ {self.command}\n{self.stdout}{self.stderr}exit status {self.status}"


def run(command: str) -> Outcome:
    done = subprocess.run(
        ["bash", "-c", command], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    return Outcome(command, done.returncode, done.stdout, done.stderr)


def confirm(command: str) -> Outcome:
    """Runs a command that netsy has printed, and accepts its plan."""
    program, subcommand, arguments = command.split(" ", 2)
    return run(f"{program} {subcommand} --yes {arguments}")


def selection_of(key: Key) -> list[str]:
    group = key.kind.version.rpartition("/")[0]
    resource = f"{key.kind.name.lower()}s.{group}".rstrip(".")
    return ["--namespace", key.namespace, f"{resource}/{key.name}"]


class Netsy:
    def __init__(self, url: str) -> None:
        self.url = url

    def request(self, path: str, body: bytes | None = None) -> Object:
        with urllib.request.urlopen(self.url + path, body, timeout=COMMAND_TIMEOUT_S) as response:
            result: Object = json.load(response)
        return result

    def revision(self) -> int:
        return int(self.request("/v3/kv/range", b'{"key": "AA=="}')["header"]["revision"])

    def await_upload(self) -> None:
        revision = self.revision()
        wait_until("the bucket has every write so far", lambda: self.request("/status")["bucket"]["revision"] >= revision)

    def history(self, *arguments: str) -> list[Object]:
        outcome = run(shlex.join(["netsy", "history", "--json", *arguments]))
        if outcome.status != 0:
            raise Stalled(str(outcome))
        return [json.loads(line) for line in outcome.stdout.splitlines()]

    def command_for_deletion(self, selection: list[str], since: int, began: int) -> str:
        """The command of the first deletion after the revision `began`."""
        rows = self.history("--deleted", f"--since={since}", *selection)
        later = [row for row in rows if row["before_revision"] >= began]
        if not later:
            raise Stalled(f"the history lists no deletion after revision {began}: {rows}")
        return str(min(later, key=lambda row: row["before_revision"])["command"])

    def command_for_edit(self, key: Key, began: int) -> str:
        """The first command in the object's history after the revision `began`. A change of the status has none."""
        rows = self.history(f"--since={began}", *selection_of(key))
        commands = [str(row["command"]) for row in rows if row.get("command")]
        if not commands:
            raise Stalled(f"the history of {key} has no command after revision {began}")
        return commands[0]
