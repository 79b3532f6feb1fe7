"""Decides whether a failed command named what does not hold."""

import re
from collections.abc import Sequence

from .api import CLAIM, NAMESPACE, POD, REPLICA_SET, STATEFUL_SET, VOLUME, Key, Objects
from .invariants import UNAVAILABLE, Violation
from .metadata import application_of, owners, team_of
from .netsy import Outcome


def complaint(outcome: Outcome) -> str:
    """The plan names every object, and a warning names those of other teams, so neither counts."""
    lines = outcome.stderr.splitlines() if outcome.status != 0 else []
    return "\n".join(line for line in lines if not line.startswith("warning:"))


def patterns_of(key: Key, known: Objects) -> list[str]:
    """The name of an object, and those that lead an operator to it."""
    if key.kind == NAMESPACE:
        # The key of every object in it has the bare name.
        return [f"namespaces?/{key.name}"]
    item = known.get(key)
    names = [key.name]
    if item and key.kind == CLAIM:
        names.append(item["spec"].get("volumeName", key.name))
    if item and key.kind == VOLUME:
        names.append(item["spec"].get("claimRef", {}).get("name", key.name))
    if item and key.kind in (POD, REPLICA_SET):
        names.extend(owner["name"] for owner in owners(item))
    pods = [re.escape(key.name) + r"-\d+"] if key.kind == STATEFUL_SET else []
    return [*map(re.escape, names), *pods]


def is_named(key: Key, known: Objects, text: str) -> bool:
    return any(re.search(rf"(?<![\w-]){pattern}(?![\w-])", text) for pattern in patterns_of(key, known))


def unnamed(violations: Sequence[Violation], known: Objects, outcome: Outcome) -> list[Violation]:
    """A workload need not be named if the command names a faulty part of its application, such as a lost volume."""

    def application(key: Key) -> tuple[str, str] | None:
        return (team_of(known[key]), application_of(known[key])) if key in known else None

    named = [violation for violation in violations if is_named(violation.key, known, complaint(outcome))]
    explained = {application(violation.key) for violation in named}
    return [
        violation
        for violation in violations
        if violation not in named and not (violation.problem == UNAVAILABLE and application(violation.key) in explained)
    ]
