"""Plays the kubelet of the only node, and records which Jobs it ran again."""

from datetime import UTC, datetime

from .api import CLAIM, CONFIG_MAP, JOB, POD, SECRET, Api, Key, Object
from .applications import BROKEN_IMAGE, NODE
from .cache import Cache
from .metadata import is_terminating, owners, status, uid

VOLUME_SOURCES = (("configMap", "name", CONFIG_MAP), ("secret", "secretName", SECRET), ("persistentVolumeClaim", "claimName", CLAIM))


class Kubelet:
    def __init__(self, api: Api, cache: Cache) -> None:
        self.api = api
        self.cache = cache
        # The Pods of these namespaces take their whole grace period to exit. Others exit at once.
        self.slow_namespaces: set[str] = set()
        self.completed_jobs: set[Key] = set()
        self.repeated_jobs: set[Key] = set()
        api.create({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE}})
        cache.control([POD], self.sync_pod)
        cache.control([JOB], self.note_completion)

    def note_completion(self, job: Object) -> bool:
        if "completionTime" in status(job):
            self.completed_jobs.add(Key.of(job))
        return False

    def sync_pod(self, pod: Object) -> bool:
        if is_terminating(pod):
            return self.stop(pod)
        if status(pod).get("phase") in ("Running", "Succeeded") or not self.can_start(pod):
            return False
        if pod["spec"]["restartPolicy"] == "Never":
            self.run_job(pod)
        else:
            self.api.update(pod, {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}, "/status")
        return True

    def can_start(self, pod: Object) -> bool:
        namespace = pod["metadata"]["namespace"]
        mounted = [
            Key(kind, namespace, volume[source][field])
            for volume in pod["spec"].get("volumes", [])
            for source, field, kind in VOLUME_SOURCES
            if source in volume
        ]
        return pod["spec"]["containers"][0]["image"] != BROKEN_IMAGE and all(map(self.can_mount, mounted))

    def can_mount(self, key: Key) -> bool:
        item = self.cache.get(key)
        if item is None or key.kind != CLAIM:
            return item is not None
        return status(item).get("phase") == "Bound" and not is_terminating(item)

    def run_job(self, pod: Object) -> None:
        jobs = {Key(JOB, pod["metadata"]["namespace"], owner["name"]) for owner in owners(pod)}
        repeated = jobs & self.completed_jobs
        self.api.update(pod, {"status": {"phase": "Succeeded"}}, "/status")
        self.repeated_jobs |= repeated

    def stop(self, pod: Object) -> bool:
        metadata = pod["metadata"]
        has_exited = metadata.get("deletionGracePeriodSeconds") == 0
        has_time_left = datetime.now(UTC) < datetime.fromisoformat(metadata["deletionTimestamp"])
        if has_exited or (has_time_left and metadata["namespace"] in self.slow_namespaces):
            return False
        self.api.delete(Key.of(pod), gracePeriodSeconds=0, preconditions={"uid": uid(pod)})
        return True
