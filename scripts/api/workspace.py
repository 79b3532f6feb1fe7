"""Reads the rustdoc JSON of a workspace and finds every public path, through re-exports."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any
# An item's kind and the path of its definition. Unlike rustdoc's IDs, this is the same in every crate's file.
Key = tuple[str, str]


@dataclass
class Item:
    crate: Json
    id: int

    def other(self, id: int) -> "Item":
        return Item(self.crate, id)

    @property
    def data(self) -> Json:
        return self.crate["index"][str(self.id)]

    @property
    def name(self) -> str:
        return str(self.data["name"])

    @property
    def kind(self) -> str:
        return str(next(iter(self.data["inner"])))

    @property
    def inner(self) -> Json:
        return self.data["inner"][self.kind]

    @property
    def is_hidden(self) -> bool:
        # The simulator's deliberately broken protocols are test code, but a workspace build enables their feature.
        is_mutant = any('name: "feature", value: Some("mutants")' in str(each) for each in self.data["attrs"])
        return is_mutant or {"other": "#[doc(hidden)]"} in self.data["attrs"]

    @property
    def is_local(self) -> bool:
        return str(self.id) in self.crate["index"] and self.data["crate_id"] == 0

    @property
    def key(self) -> Key:
        summary = self.crate["paths"].get(str(self.id))
        return (summary["kind"], "::".join(summary["path"])) if summary else ("unknown", "_")


class Workspace:
    def __init__(self, directory: Path) -> None:
        crates = [json.loads(file.read_bytes()) for file in sorted(directory.glob("*.json"))]
        if not crates:
            raise SystemExit(f"{directory} has no rustdoc JSON: delete it and run scripts/api/check again")
        items = (Item(crate, int(id)) for crate in crates for id in crate["paths"])
        self._definitions = {item.key: item for item in items if item.is_local}
        # By namespace and path, because a function and a module can share a name.
        self.public: dict[tuple[str, str], Item] = {}
        for crate in crates:
            root = Item(crate, crate["root"])
            if not root.is_hidden:
                self._add(root.name, root, ())

    def names(self) -> dict[Key, str]:
        """One public path for each item."""
        return {item.key: path for (_, path), item in sorted(self.public.items(), reverse=True)}

    def _add(self, path: str, item: Item, ancestors: tuple[Key, ...]) -> None:
        kind = item.key[0]
        namespace = "value" if kind in ("function", "constant", "static") else "macro" if kind == "macro" else "type"
        self.public.setdefault((namespace, path), item)
        if item.is_local and kind == "module" and item.key not in ancestors:
            for name, member in self._members(item, (item.key,)):
                self._add(f"{path}::{name}", member, (*ancestors, item.key))

    def _members(self, parent: Item, globbed: tuple[Key, ...]) -> Iterator[tuple[str, Item]]:
        """Glob imports come last, because other items shadow them."""
        globs = []
        for member in map(parent.other, parent.inner["variants" if parent.kind == "enum" else "items"]):
            if member.is_hidden:
                continue
            if member.kind != "use":
                yield member.name, member
                continue
            target = member.other(member.inner["id"])
            target = target if target.is_local else self._definitions.get(target.key, target)
            if member.inner["is_glob"] and target.is_local:
                globs.append(target)
            elif not (target.is_local and target.is_hidden):
                yield member.inner["name"], target
        for target in globs:
            if target.key not in globbed:
                yield from self._members(target, (*globbed, target.key))
