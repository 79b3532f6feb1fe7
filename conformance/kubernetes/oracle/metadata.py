"""What an object's metadata says about it."""

from .api import NAMESPACE, Object


def uid(item: Object) -> str:
    return str(item["metadata"]["uid"])


def labels(item: Object) -> dict[str, str]:
    return item["metadata"].get("labels") or {}


def owners(item: Object) -> list[Object]:
    return item["metadata"].get("ownerReferences") or []


def is_owned_by(item: Object, owner: Object) -> bool:
    return any(reference["uid"] == uid(owner) for reference in owners(item))


def reference_to(owner: Object) -> Object:
    name = owner["metadata"]["name"]
    return {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": name, "uid": uid(owner), "controller": True}


def is_terminating(item: Object) -> bool:
    return "deletionTimestamp" in item["metadata"]


def status(item: Object) -> Object:
    return item.get("status") or {}


def team_of(item: Object) -> str:
    """A team has one namespace, and puts that name in a label of its objects outside the namespaces."""
    if item["kind"] == NAMESPACE.name:
        return str(item["metadata"]["name"])
    return item["metadata"].get("namespace") or labels(item).get("team", "")


def application_of(item: Object) -> str:
    """Helm's records have their release in the label `name`."""
    return labels(item).get("app") or labels(item).get("name", "")
