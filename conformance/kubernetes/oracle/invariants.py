"""What must hold after an undo. Each function yields the violations of one invariant."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from .api import (
    CLAIM,
    DEPLOYMENT,
    JOB,
    POD,
    REPLICA_SET,
    SERVICE,
    STATEFUL_SET,
    Key,
    Object,
    Objects,
)
from .declared import declared_state, differences, without_allocations
from .metadata import is_owned_by, is_terminating, owners, status, uid

UNAVAILABLE = "is not available"


class Violation(NamedTuple):
    key: Key
    problem: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.key} {self.problem}: {self.detail}" if self.detail else f"{self.key} {self.problem}"


def of_kind(objects: Objects, *kinds: object) -> list[tuple[Key, Object]]:
    return [(key, item) for key, item in objects.items() if key.kind in kinds]


def wrong_state(objects: Objects, expected: Objects, displaced: Collection[Key]) -> Iterator[Violation]:
    """Another Service has taken the address or a port of those in `displaced`, so they may get new ones."""
    actual = declared_state(objects)
    for key in sorted(actual.keys() - expected.keys()):
        yield Violation(key, "should not exist")
    for key, content in expected.items():
        if key not in actual:
            yield Violation(key, "is missing")
            continue
        pair = [without_allocations(key, side) if key in displaced else side for side in (content, actual[key])]
        if pair[0] != pair[1]:
            yield Violation(key, "differs", "; ".join(differences(pair[0], pair[1])))


def pods_of(objects: Objects, workload: Object) -> list[Object]:
    controllers = [workload, *(item for _, item in of_kind(objects, REPLICA_SET) if is_owned_by(item, workload))]
    return [pod for _, pod in of_kind(objects, POD) if any(is_owned_by(pod, controller) for controller in controllers)]


def unavailable_workloads(objects: Objects) -> Iterator[Violation]:
    """Counts the Pods themselves, because an undo can write any status."""
    for key, workload in of_kind(objects, DEPLOYMENT, STATEFUL_SET):
        wanted = workload["spec"]["replicas"]
        image = workload["spec"]["template"]["spec"]["containers"][0]["image"]
        pods = pods_of(objects, workload)
        running = [pod for pod in pods if status(pod).get("phase") == "Running" and not is_terminating(pod)]
        current = [pod for pod in running if pod["spec"]["containers"][0]["image"] == image]
        if len(pods) != wanted or len(current) != wanted:
            yield Violation(key, UNAVAILABLE, f"it wants {wanted} Pods and has {len(pods)}, of which {len(current)} run {image}")
        elif status(workload).get("observedGeneration") != workload["metadata"].get("generation"):
            yield Violation(key, UNAVAILABLE, "its controller has not observed it")
        elif status(workload).get("availableReplicas", 0) != wanted:
            yield Violation(key, UNAVAILABLE, "its status does not count its Pods")


def unfinished_jobs(objects: Objects) -> Iterator[Violation]:
    for key, job in of_kind(objects, JOB):
        if not owners(job) and "completionTime" not in status(job):
            yield Violation(key, "is not complete")


def lost_volumes(objects: Objects, destroyed: Collection[str]) -> Iterator[Violation]:
    for key, claim in of_kind(objects, CLAIM):
        volume = claim["spec"].get("volumeName")
        if volume in destroyed:
            yield Violation(key, "has lost its data", f"the disk of {volume} was destroyed")
        elif status(claim).get("phase") != "Bound":
            yield Violation(key, "is not bound")


def orphans(objects: Objects) -> Iterator[Violation]:
    """Every Pod and ReplicaSet of the generated applications has an owner."""
    uids = set(map(uid, objects.values()))
    for key, item in objects.items():
        gone = [owner["name"] for owner in owners(item) if owner["uid"] not in uids]
        if gone:
            yield Violation(key, "is an orphan", f"its owner {gone[0]} is gone or has another UID")
        elif key.kind in (POD, REPLICA_SET) and not owners(item):
            yield Violation(key, "is an orphan", "it has no owner")


def skipped_finalizers(objects: Objects, backup_schedules: Mapping[str, Key]) -> Iterator[Violation]:
    uids = set(map(uid, objects.values()))
    for owner, key in backup_schedules.items():
        if owner not in uids:
            yield Violation(key, "left without its finalizer", "its backup schedule still exists")


def allocations(service: Object) -> list[str]:
    spec = service["spec"]
    addresses = [f"the address {address}" for address in spec.get("clusterIPs", []) if address != "None"]
    return addresses + [f"the node port {port['nodePort']}" for port in spec["ports"] if "nodePort" in port]


def shared_allocations(objects: Objects) -> Iterator[Violation]:
    users = defaultdict(list)
    for key, service in of_kind(objects, SERVICE):
        for allocation in allocations(service):
            users[allocation].append(key)
    for allocation, keys in users.items():
        for key in keys[1:]:
            yield Violation(key, f"shares {allocation}", f"{keys[0]} has it too")
