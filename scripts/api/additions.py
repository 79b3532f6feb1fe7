"""Rejects visible items that the last release lacks, because the next release would freeze them."""

from pathlib import Path

from surface import Surface, is_required
from workspace import Key


def read_listed(file: Path) -> set[str]:
    listed = set()
    for number, line in enumerate(file.read_text().splitlines(), start=1):
        path, _, reason = (part.strip() for part in line.partition("#"))
        if path and not reason:
            raise SystemExit(f"{file}:{number}: {path} has no reason: append `# ` and why embedders need it")
        if path:
            listed.add(path)
    return listed


def crate(path: str) -> str:
    return path.partition("::")[0]


def new_exports(old: Surface, new: Surface) -> set[str]:
    """The new paths in modules, except those through which a moved item is re-exported at its released path."""
    moved_from: dict[Key, str] = {
        item.key: old.exports[path].key[1]
        for path, item in new.exports.items()
        if path in old.exports and old.exports[path].key != item.key
    }

    def is_destination(path: str, key: Key) -> bool:
        if key not in moved_from or crate(path) != crate(key[1]):
            return False
        return crate(moved_from[key]) != crate(path) or path.removesuffix("()").removesuffix("!") == key[1]

    return {
        path
        for path, item in new.exports.items()
        if path not in old.items and path != crate(path) and not is_destination(path, item.key)
    }


def new_members(old: Surface, new: Surface) -> set[str]:
    """The new fields and associated items, each under one path of its type or trait."""
    found = set()
    for path, member in new.members.items():
        parent = new.parents[path]
        if path in old.items or parent not in new.exports:
            continue
        owner = new.exports[parent]
        # A variant and its fields are always as visible as the enum.
        if "variant" in (member.kind, owner.kind) or new.names[owner.key] != parent:
            continue
        # A field that literals must name, or a required trait item, is already reported as an incompatible change.
        must_be_named = is_required(member) if owner.kind == "trait" else member.kind == "struct_field"
        if not (must_be_named and parent in old.exhaustive):
            found.add(path)
    return found


def violations(old: Surface, new: Surface, file: Path) -> list[str]:
    """Reports the new items that `file` does not list, and the stale entries of `file`."""
    added, listed = new_exports(old, new) | new_members(old, new), read_listed(file)
    unlisted = added - listed
    remedies = (
        "make it private, mark it `#[doc(hidden)]` if another crate of the workspace needs it, "
        f"or list it with a reason in {file} if embedders need it"
    )
    # Hiding a module or a type also hides its contents.
    found = [f"{path}: is new and visible: {remedies}" for path in unlisted if new.parents[path] not in unlisted]
    found += [f"{path}: is a stale entry: remove it from {file}" for path in listed - added]
    return sorted(found)
