"""Plays an operator. Each Database gets a generated password, a Deployment, perhaps a claim, and a backup schedule outside Kubernetes."""

import secrets
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

from .api import DEPLOYMENT, Api, Key, Kind, Object
from .applications import Application, database_parts
from .cache import Cache
from .metadata import is_terminating, reference_to, status, uid

FINALIZER = "example.com/backups"
SLOW_FINALIZER = timedelta(seconds=12)


class DatabaseOperator:
    def __init__(self, api: Api, cache: Cache, kinds: Iterable[Kind]) -> None:
        self.api = api
        self.cache = cache
        # By the UID of its Database. Only the finalizer removes a schedule.
        self.backup_schedules: dict[str, Key] = {}
        # In these namespaces, the finalizer stays for a while after it has removed the schedule.
        self.slow_namespaces: set[str] = set()
        cache.control(kinds, self.reconcile)

    def reconcile(self, database: Object) -> bool:
        has_finalizer = FINALIZER in database["metadata"].get("finalizers", [])
        if is_terminating(database):
            return has_finalizer and self.finalize(database)
        if not has_finalizer:
            self.api.update(database, {"metadata": {"finalizers": [FINALIZER]}})
            return True
        self.backup_schedules[uid(database)] = Key.of(database)
        return self.sync_parts(database)

    def finalize(self, database: Object) -> bool:
        self.backup_schedules.pop(uid(database), None)
        metadata = database["metadata"]
        elapsed = datetime.now(UTC) - datetime.fromisoformat(metadata["deletionTimestamp"])
        if metadata["namespace"] in self.slow_namespaces and elapsed < SLOW_FINALIZER:
            return False
        self.api.update(database, {"metadata": {"finalizers": None}})
        return True

    def sync_parts(self, database: Object) -> bool:
        generation = database["metadata"]["generation"]
        is_observed = status(database).get("observedGeneration") == generation
        parts = database_parts(Application(**database["spec"]), secrets.token_hex(8))
        missing = [part for part in parts if self.cache.get(Key.of(part)) is None]
        if is_observed and not missing:
            return False
        if self.api.get(Key.of(database))["metadata"]["resourceVersion"] != database["metadata"]["resourceVersion"]:
            return False
        for part in parts:
            part["metadata"]["ownerReferences"] = [reference_to(database)]
            if Key.of(part).kind == DEPLOYMENT:
                self.api.apply(part)
            elif part in missing:
                self.api.create(part)
        self.api.update(database, {"status": {"observedGeneration": generation}}, "/status")
        return True
