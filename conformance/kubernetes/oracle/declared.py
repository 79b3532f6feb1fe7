"""The declared state: what people wrote, and what an operator generated that nothing could generate again."""

from collections.abc import Iterator
from copy import deepcopy

from .api import JOB, POD, REPLICA_SET, SERVICE, VOLUME, Key, Object, Objects
from .metadata import is_terminating, labels, owners

# Kubernetes puts these into every namespace.
PROVIDED_NAMES = ("default", "kube-root-ca.crt")
# Controllers keep their records in these.
CONTROLLER_ANNOTATIONS = ("deployment.kubernetes.io/", "pv.kubernetes.io/b", "volume.kubernetes.io/", "volume.beta.kubernetes.io/")


def is_declared(key: Key, item: Object) -> bool:
    is_derived = key.kind in (POD, REPLICA_SET) or (key.kind == JOB and bool(owners(item)))
    return not is_derived and key.name not in PROVIDED_NAMES


def declared_part(key: Key, item: Object) -> Object:
    annotations = item["metadata"].get("annotations") or {}
    content = {field: value for field, value in item.items() if field not in ("metadata", "status")}
    if key.kind == VOLUME and "claimRef" in item["spec"]:
        claim = item["spec"]["claimRef"]
        content["spec"] = {**item["spec"], "claimRef": f"{claim['namespace']}/{claim['name']}"}
    return {
        **content,
        "labels": labels(item),
        "annotations": {name: value for name, value in annotations.items() if not name.startswith(CONTROLLER_ANNOTATIONS)},
        "owners": [f"{owner['kind']}/{owner['name']}" for owner in owners(item)],
        "terminating": is_terminating(item),
    }


def declared_state(objects: Objects) -> Objects:
    return {key: declared_part(key, item) for key, item in objects.items() if is_declared(key, item)}


def without_allocations(key: Key, content: Object) -> Object:
    """A Service without its address and node ports."""
    assert key.kind == SERVICE
    content = deepcopy(content)
    content["spec"].pop("clusterIP", None)
    content["spec"].pop("clusterIPs", None)
    for port in content["spec"]["ports"]:
        port.pop("nodePort", None)
    return content


def differences(expected: object, actual: object, path: str = "") -> Iterator[str]:
    if isinstance(expected, dict) and isinstance(actual, dict):
        for field in sorted(expected.keys() | actual.keys()):
            yield from differences(expected.get(field), actual.get(field), f"{path}.{field}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, pair in enumerate(zip(expected, actual, strict=True)):
            yield from differences(*pair, f"{path}[{index}]")
    elif expected != actual:
        yield f"{path} is {actual!r:.60}, not {expected!r:.60}"
