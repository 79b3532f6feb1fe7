#!/usr/bin/env python3
"""Writes the names and numbers of Kubernetes' protobuf fields to crates/undo/src/kubernetes/schema.txt.

Usage: scripts/kubernetes_schema.py

Needs Go, which downloads k8s.io/api and k8s.io/apimachinery. The table covers each version of Kubernetes that the tests
use, because a newer version stores some kinds under another apiVersion, and drops fields.
crates/undo/src/kubernetes/schema.rs describes the format.
"""

import json
import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TABLE = ROOT / "crates/undo/src/kubernetes/schema.txt"
# The API server stores no object in these groups' formats.
UNSTORED = {"admission", "apidiscovery", "authentication", "authorization", "events", "extensions", "imagepolicy"}
SCALARS = {"string": "string", "bytes": "bytes", "bool": "bool", "int32": "int", "int64": "int"}
# Messages whose JSON is not an object of their fields.
SPECIAL = {"Time", "MicroTime", "Duration", "Quantity", "IntOrString", "RawExtension", "FieldsV1"}
PROTO_FIELD = re.compile(r"^\s*(?:(optional|repeated) (\S+)|map<string, (\S+)>) \w+ = (\d+);", re.MULTILINE)
GO_FIELD = re.compile(r"^\t(?!//)(.*?)`(.*protobuf:\"\w+,(\d+),.*)`", re.MULTILINE)

# The number, the name in JSON, the shape and the type.
Field = tuple[str, str, str, str]
# The apiVersion, the kind and its message.
Kind = tuple[str, str, str]


def tested_versions() -> list[str]:
    """The module versions of the API server that the tests run, of the chart's check and of the storage tests."""
    pins = {
        "conformance/kubelet/images.sh": r"^kubernetes=1(\.\S+)",
        "testing/deploy/check/go.mod": r"k8s\.io/api v0(\.\S+)",
        "conformance/kubernetes/run.sh": r"^version=v0(\.\S+)",
    }
    return sorted("v0" + re.findall(pin, (ROOT / path).read_text(), re.MULTILINE)[0] for path, pin in pins.items())


def download(module: str, version: str) -> Path:
    command = ["go", "mod", "download", "-json", f"{module}@{version}"]
    return Path(json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)["Dir"])


def type_name(written: str, package: str) -> str:
    *path, name = written.split(".")
    if name in SCALARS or name in SPECIAL:
        return SCALARS.get(name, name)
    return f"{'/'.join(path[-2:]) or package}.{name}"


def read_package(directory: Path) -> dict[str, list[Field]]:
    """The proto file has the types. Only Go's tags have the names in JSON, and say what JSON omits."""
    package = f"{directory.parent.name}/{directory.name}"
    go = "".join(path.read_text() for path in sorted(directory.glob("*.go")) if "generated" not in path.name)
    structs = dict(re.findall(r"^type (\w+) struct \{\n(.*?)^\}", go, re.MULTILINE | re.DOTALL))
    messages = {}
    proto = (directory / "generated.proto").read_text()
    for message, body in re.findall(r"^message (\w+) \{\n(.*?)^\}", proto, re.MULTILINE | re.DOTALL):
        tags = {number: (declared, tag) for declared, tag, number in GO_FIELD.findall(structs.get(message, ""))}
        fields = []
        for label, written, map_value, number in PROTO_FIELD.findall(body):
            # A message without a struct wraps a slice.
            declared, tag = tags.get(number, ("", "")) if message in structs else ("", 'json:",inline"')
            in_json = re.search(r'json:"([^"]*)"', tag)
            if not in_json:
                continue
            name, *options = in_json[1].split(",")
            omits_zero = "omitempty" in options and "*" not in declared
            shape = "%" if map_value else "*" if label == "repeated" else "?" if omits_zero else "="
            fields.append((number, name, shape, type_name(written or map_value, package)))
        messages[f"{package}.{message}"] = fields
    return messages


def stability(version: str) -> int:
    return 0 if "alpha" in version else 1 if "beta" in version else 2


def read_version(version: str) -> tuple[dict[str, list[Field]], set[Kind]]:
    """Returns all messages, and the most stable versions of each stored kind."""
    api = download("k8s.io/api", version)
    messages = read_package(download("k8s.io/apimachinery", version) / "pkg/apis/meta/v1")
    # By group and kind: the stability, apiVersion and message of each version.
    kinds: dict[tuple[str, str], list[tuple[int, str, str]]] = {}
    for directory in sorted(path.parent for path in api.glob("*/*/generated.proto")):
        own = read_package(directory)
        messages.update(own)
        group = re.findall(r'GroupName = "(.*)"', (directory / "register.go").read_text())[0]
        registered = re.findall(r"&(\w+)\{\}", (directory / "register.go").read_text())
        for message, fields in own.items():
            kind = message.split(".")[1]
            has_metadata = any(field[3] == "meta/v1.ObjectMeta" for field in fields)
            if has_metadata and kind in registered and directory.parent.name not in UNSTORED:
                api_version = f"{group}/{directory.name}".lstrip("/")
                kinds.setdefault((group, kind), []).append((stability(directory.name), api_version, message))

    stored = set()
    for (_, kind), versions in kinds.items():
        stored |= {(api_version, kind, message) for level, api_version, message in versions if level == max(versions)[0]}
    return messages, stored


def main() -> None:
    versions = tested_versions()
    # Kubernetes never reuses a field's number.
    numbered: dict[str, dict[str, Field]] = {}
    kinds: set[Kind] = set()
    for version in versions:
        own_messages, own_kinds = read_version(version)
        kinds |= own_kinds
        for message, fields in own_messages.items():
            numbered.setdefault(message, {}).update({field[0]: field for field in fields})
    messages = {message: list(fields.values()) for message, fields in numbered.items()}

    lines = [f"# Generated by scripts/kubernetes_schema.py from k8s.io/api {', '.join(versions)}."]
    lines += [f"@ {' '.join(kind)}" for kind in sorted(kinds)]
    pending = [message for _, _, message in kinds]
    reached = set()
    while pending:
        message = pending.pop()
        if message in messages and message not in reached:
            reached.add(message)
            pending += [field[3] for field in messages[message]]
    for message in sorted(reached):
        package = message.split(".")[0]
        words = [f"{number}:{name}{shape}{to.removeprefix(package)}" for number, name, shape, to in messages[message]]
        lines.append(" ".join([message, *words]))
    TABLE.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
