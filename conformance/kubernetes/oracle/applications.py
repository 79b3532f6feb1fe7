"""The manifests of the applications. No two objects of a namespace share a name, so a name in netsy's output identifies one."""

from base64 import b64encode
from dataclasses import asdict, dataclass

from .api import (
    ACCOUNT,
    CLAIM,
    CLUSTER_ROLE,
    CONFIG_MAP,
    CRON_JOB,
    DEFINITION,
    DEPLOYMENT,
    JOB,
    SECRET,
    SERVICE,
    STATEFUL_SET,
    Kind,
    Object,
)

NODE = "node"
# A Pod with this image never starts.
BROKEN_IMAGE = "app:broken"

WEB = "web"
STORE = "store"
REPORT = "report"
DATABASE = "postgres"
RELEASE = "chart"
SHAPES = (WEB, STORE, REPORT, DATABASE, RELEASE)


@dataclass(frozen=True)
class Application:
    shape: str
    name: str
    namespace: str
    # The API group of the incident's Databases.
    group: str
    replicas: int = 1
    version: int = 1
    is_broken: bool = False
    is_paused: bool = False
    color: str = "blue"
    has_token: bool = True
    # Empty for a Database without a claim.
    storage_class: str = "retain"
    pod_management: str = "Parallel"
    grace_s: int = 1


def database_kind(group: str) -> Kind:
    return Kind(f"{group}/v1", "Database")


def definition(group: str, team: str) -> Object:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}
    return {
        "apiVersion": DEFINITION.version,
        "kind": DEFINITION.name,
        "metadata": {"name": f"databases.{group}", "labels": {"team": team, "app": DATABASE}},
        "spec": {"group": group, "scope": "Namespaced", "names": {"plural": "databases", "kind": "Database"}, "versions": [version]},
    }


def labels_of(app: Application) -> dict[str, str]:
    return {"team": app.namespace, "app": app.name}


def part(app: Application, kind: Kind, role: str, **content: object) -> Object:
    metadata: Object = {"name": f"{app.name}-{role}", "labels": labels_of(app)}
    if kind.is_namespaced:
        metadata["namespace"] = app.namespace
    return {"apiVersion": kind.version, "kind": kind.name, "metadata": metadata, **content}


def secret(app: Application, role: str, value: str) -> Object:
    return part(app, SECRET, role, data={role: b64encode(value.encode()).decode()})


def settings(app: Application) -> Object:
    return part(app, CONFIG_MAP, "settings", data={"color": app.color})


def template(app: Application, *volumes: Object, **spec: object) -> Object:
    image = BROKEN_IMAGE if app.is_broken else f"app:{app.version}"
    mounted = [
        {"name": "settings", "configMap": {"name": f"{app.name}-settings"}},
        {"name": "password", "secret": {"secretName": f"{app.name}-password"}},
        *volumes,
    ]
    return {
        "metadata": {"labels": labels_of(app)},
        "spec": {
            "nodeName": NODE,
            "terminationGracePeriodSeconds": app.grace_s,
            "containers": [{"name": "app", "image": image}],
            "volumes": mounted,
            **spec,
        },
    }


def workload(app: Application, kind: Kind, pod: Object, **spec: object) -> Object:
    return part(app, kind, "server", spec={"replicas": app.replicas, "selector": {"matchLabels": labels_of(app)}, "template": pod, **spec})


def service(app: Application, **spec: object) -> Object:
    return part(app, SERVICE, "service", spec={"selector": labels_of(app), "ports": [{"port": 80}], **spec})


def storage(app: Application) -> Object:
    return {"accessModes": ["ReadWriteOnce"], "storageClassName": app.storage_class, "resources": {"requests": {"storage": "1Gi"}}}


def web_parts(app: Application) -> list[Object]:
    rules = [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]
    return [
        part(app, ACCOUNT, "account"),
        part(app, CLUSTER_ROLE, app.namespace, rules=rules),
        service(app, type="NodePort"),
        workload(app, DEPLOYMENT, template(app, serviceAccountName=f"{app.name}-account"), paused=app.is_paused),
    ]


def store_parts(app: Application) -> list[Object]:
    claims = [{"metadata": {"name": "data", "labels": labels_of(app)}, "spec": storage(app)}]
    return [
        service(app, clusterIP="None"),
        workload(app, STATEFUL_SET, template(app), podManagementPolicy=app.pod_management, volumeClaimTemplates=claims),
    ]


def report_parts(app: Application) -> list[Object]:
    job = {"metadata": {"labels": labels_of(app)}, "spec": {"template": template(app, restartPolicy="Never")}}
    # A Job's template cannot change.
    first_version = Application(app.shape, app.name, app.namespace, app.group)
    return [
        part(app, JOB, "migration", spec={"template": template(first_version, restartPolicy="Never")}),
        part(app, CRON_JOB, "schedule", spec={"schedule": "* * * * *", "successfulJobsHistoryLimit": 1, "jobTemplate": job}),
    ]


def database_parts(app: Application, password: str) -> list[Object]:
    """What the operator creates for a Database."""
    claims = [part(app, CLAIM, "data", spec=storage(app))] if app.storage_class else []
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": claim["metadata"]["name"]}} for claim in claims]
    return [secret(app, "password", password), *claims, workload(app, DEPLOYMENT, template(app, *volumes))]


def manifests(app: Application) -> list[Object]:
    """What the team applies. The last object is the one that runs the application. Nothing uses the token."""
    common = [settings(app), secret(app, "token", "unused")] if app.has_token else [settings(app)]
    if app.shape == DATABASE:
        return [*common, part(app, database_kind(app.group), "cluster", spec=asdict(app))]
    parts = {WEB: web_parts, RELEASE: web_parts, STORE: store_parts, REPORT: report_parts}[app.shape]
    return [*common, secret(app, "password", "original"), *parts(app)]
