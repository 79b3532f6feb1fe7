"""A team deploys its applications to its namespace, with server-side apply or with Helm."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

from .api import ACCOUNT, NAMESPACE, Key, Object
from .applications import DATABASE, RELEASE, Application, manifests
from .bursts import GAP_S
from .cluster import Cluster
from .metadata import status
from .waiting import WAIT_MAX_S, Stalled, sleep_until, wait_until


class Team:
    def __init__(self, cluster: Cluster, namespace: str) -> None:
        self.cluster = cluster
        self.api = cluster.api
        self.namespace = namespace
        self.applications: dict[str, Application] = {}
        self.quiet_at = 0.0

    def create_namespace(self) -> None:
        metadata = {"name": self.namespace, "labels": {"team": self.namespace}}
        self.api.create({"apiVersion": NAMESPACE.version, "kind": NAMESPACE.name, "metadata": metadata})
        wait_until("Pods can be created", lambda: self.cluster.cache.get(Key(ACCOUNT, self.namespace, "default")))

    @contextmanager
    def deleting(self, is_alone: bool = False) -> Iterator[None]:
        """Makes the deletes of the block one deletion in the history of this namespace or, if `is_alone`, of the cluster."""
        sleep_until(self.quiet_at)
        with self.cluster.bursts.alone() if is_alone else self.cluster.bursts.shared():
            yield
        self.quiet_at = time.monotonic() + GAP_S

    def deploy(self, app: Application) -> None:
        """Applies what has changed in the manifests, and deletes what they no longer have."""
        old = manifests(self.applications[app.name]) if app.name in self.applications else []
        new = manifests(app)
        changed = [item for item in new if item not in old]
        removed = set(map(Key.of, old)) - set(map(Key.of, new))
        if removed:
            with self.deleting():
                self.write(app, changed, removed)
        else:
            self.write(app, changed, removed)
        self.note_deployed(app)

    def note_deployed(self, app: Application) -> None:
        self.applications[app.name] = app
        if app.shape == DATABASE:
            key = Key.of(manifests(app)[-1])
            wait_until("the operator has observed the Database", lambda: self.is_observed(key))

    def write(self, app: Application, changed: list[Object], removed: set[Key]) -> None:
        if app.shape == RELEASE:
            self.helm("upgrade", "--install", "--disable-openapi-validation", app.name, self.write_chart(app))
            return
        for item in changed:
            self.api.apply(item)
        for key in removed:
            self.api.delete(key)

    def is_observed(self, key: Key) -> bool:
        database = self.api.get(key)
        return bool(status(database).get("observedGeneration") == database["metadata"]["generation"])

    def write_chart(self, app: Application) -> str:
        chart = self.cluster.directory / "charts" / self.namespace
        (chart / "templates").mkdir(parents=True, exist_ok=True)
        (chart / "Chart.yaml").write_text(f"apiVersion: v2\nname: {app.name}\nversion: {app.version}.0.0\n")
        documents = [f"---\n# JSON is YAML.\n{json.dumps(item, indent=1)}\n" for item in manifests(app)]
        (chart / "templates" / "all.yaml").write_text("".join(documents))
        return str(chart)

    def helm(self, *arguments: str) -> None:
        homes = {f"HELM_{home}_HOME": str(self.cluster.directory / "helm") for home in ("CACHE", "CONFIG", "DATA")}
        command = ["helm", f"--namespace={self.namespace}", *arguments]
        done = subprocess.run(command, env=os.environ | homes, capture_output=True, text=True, timeout=WAIT_MAX_S, check=False)
        if done.returncode != 0:
            raise Stalled(f"helm {arguments[0]} failed: {done.stderr}")
