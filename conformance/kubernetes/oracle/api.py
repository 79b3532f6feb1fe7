"""Requests to the API server, over one connection for each thread."""

import http.client
import json
import ssl
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

Object = dict[str, Any]

TIMEOUT_S = 120


class Kind(NamedTuple):
    version: str
    name: str
    is_namespaced: bool = True

    def path(self, namespace: str = "") -> str:
        root = "/api" if self.version == "v1" else "/apis"
        scope = f"/namespaces/{namespace}" if namespace and self.is_namespaced else ""
        return f"{root}/{self.version}{scope}/{self.name.lower()}s"


NAMESPACE = Kind("v1", "Namespace", is_namespaced=False)
VOLUME = Kind("v1", "PersistentVolume", is_namespaced=False)
CLUSTER_ROLE = Kind("rbac.authorization.k8s.io/v1", "ClusterRole", is_namespaced=False)
DEFINITION = Kind("apiextensions.k8s.io/v1", "CustomResourceDefinition", is_namespaced=False)
POD = Kind("v1", "Pod")
CLAIM = Kind("v1", "PersistentVolumeClaim")
SERVICE = Kind("v1", "Service")
SECRET = Kind("v1", "Secret")
CONFIG_MAP = Kind("v1", "ConfigMap")
ACCOUNT = Kind("v1", "ServiceAccount")
DEPLOYMENT = Kind("apps/v1", "Deployment")
REPLICA_SET = Kind("apps/v1", "ReplicaSet")
STATEFUL_SET = Kind("apps/v1", "StatefulSet")
JOB = Kind("batch/v1", "Job")
CRON_JOB = Kind("batch/v1", "CronJob")

BUILT_IN = (
    *(NAMESPACE, VOLUME, CLUSTER_ROLE, DEFINITION),
    *(POD, CLAIM, SERVICE, SECRET, CONFIG_MAP, ACCOUNT),
    *(DEPLOYMENT, REPLICA_SET, STATEFUL_SET, JOB, CRON_JOB),
)


class Key(NamedTuple):
    kind: Kind
    namespace: str
    name: str

    @staticmethod
    def of(item: Object) -> Key:
        namespace = item["metadata"].get("namespace", "")
        kind = Kind(item["apiVersion"], item["kind"], is_namespaced=bool(namespace))
        return Key(kind, namespace, item["metadata"]["name"])

    def path(self) -> str:
        return f"{self.kind.path(self.namespace)}/{self.name}"

    def __str__(self) -> str:
        return f"{self.kind.name} {self.namespace}/{self.name}" if self.namespace else f"{self.kind.name} {self.name}"


Objects = dict[Key, Object]


class Refused(OSError):
    """The API server responded with an error."""

    def __init__(self, request: str, status: int, body: bytes) -> None:
        super().__init__(f"{request}: {status} {body.decode(errors='replace')[:400]}")
        self.status = status


class Api:
    def __init__(self, port: int, ca_file: str) -> None:
        self.port = port
        self.tls = ssl.create_default_context(cafile=ca_file)
        self.local = threading.local()

    def connect(self, timeout_s: float | None) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=timeout_s)

    def send(self, method: str, path: str, body: str | None, content_type: str) -> http.client.HTTPResponse:
        headers = {"Authorization": "Bearer admin", "Content-Type": content_type}
        if not hasattr(self.local, "connection"):
            self.local.connection = self.connect(TIMEOUT_S)
        connection: http.client.HTTPSConnection = self.local.connection
        try:
            connection.request(method, path, body, headers)
            return connection.getresponse()
        except (ConnectionError, ssl.SSLEOFError):
            # The API server closes a connection that has been idle for 90 s.
            connection.close()
            connection.request(method, path, body, headers)
            return connection.getresponse()

    def request(self, method: str, path: str, body: Object | None = None, content_type: str = "application/json") -> Object:
        response = self.send(method, path, None if body is None else json.dumps(body), content_type)
        content = response.read()
        if response.status >= 300:
            raise Refused(f"{method} {path}", response.status, content)
        result: Object = json.loads(content)
        return result

    def get(self, key: Key) -> Object:
        return self.request("GET", key.path())

    def create(self, item: Object) -> Object:
        key = Key.of(item)
        return self.request("POST", key.kind.path(key.namespace), item)

    def apply(self, item: Object) -> Object:
        path = f"{Key.of(item).path()}?fieldManager=kubectl&force=true"
        return self.request("PATCH", path, item, "application/apply-patch+yaml")

    def patch(self, key: Key, patch: Object, subresource: str = "") -> Object:
        return self.request("PATCH", key.path() + subresource, patch, "application/merge-patch+json")

    def update(self, item: Object, patch: Object, subresource: str = "") -> Object:
        """Patches an object unless it has changed since it was read."""
        metadata = {**patch.get("metadata", {}), "resourceVersion": item["metadata"]["resourceVersion"]}
        return self.patch(Key.of(item), {**patch, "metadata": metadata}, subresource)

    def delete(self, key: Key, **options: object) -> None:
        """Like `kubectl delete --wait=false`."""
        self.request("DELETE", key.path(), {"propagationPolicy": "Background", **options})

    def list(self, kind: Kind, namespace: str = "", selector: str = "") -> tuple[Objects, str]:
        """Returns the objects and the list's resource version. A kind whose CRD is gone has neither."""
        try:
            page = self.request("GET", f"{kind.path(namespace)}?labelSelector={selector}")
        except Refused as error:
            if error.status != 404:
                raise
            return {}, ""
        items = [{**item, "apiVersion": kind.version, "kind": kind.name} for item in page["items"]]
        return {Key.of(item): item for item in items}, page["metadata"]["resourceVersion"]

    def watch(self, kind: Kind, version: str) -> Iterator[tuple[str, Object]]:
        """Yields the type and the object of each event, until the API server ends the watch."""
        connection = self.connect(None)
        try:
            connection.request("GET", f"{kind.path()}?watch=1&resourceVersion={version}", None, {"Authorization": "Bearer admin"})
            response = connection.getresponse()
            if response.status != 200:
                return
            for event in map(json.loads, response):
                if event["type"] == "ERROR":
                    return
                yield event["type"], event["object"]
        finally:
            connection.close()
