"""Usage: compare.py OLD NEW

Reports the changes that can stop a program from compiling. OLD and NEW are directories with the rustdoc JSON of each
crate. Version numbers excuse nothing.
"""

import sys
from pathlib import Path

from surface import Surface
from workspace import Workspace


def breaks(old_directory: Path, new_directory: Path) -> tuple[int, list[str]]:
    """Returns the number of old items and the incompatible changes."""
    before, after = Workspace(old_directory), Workspace(new_directory)
    # A type keeps its old name as long as any of its public paths remains, wherever it is defined now.
    old_names = before.names()
    new_names = after.names() | {
        item.key: old_names[before.public[path].key] for path, item in after.public.items() if path in before.public
    }
    old, new = Surface(before, old_names), Surface(after, new_names)

    found = []
    removed = old.items.keys() - new.items.keys()
    for path, shape in old.items.items():
        if path in removed:
            if old.parents.get(path) not in removed:
                found.append(f"{path}: was removed or hidden")
        elif new.items[path] != shape:
            found.append(f"{path}: changed from `{shape}` to `{new.items[path]}`")
    for path, (what, members) in old.exhaustive.items():
        if path in new.exhaustive:
            found += [f"{path}: has the new {what} `{name}`" for name in new.exhaustive[path][1] - members]
        elif path not in removed:
            found.append(f"{path}: has a new private {what}, or became non-exhaustive")
    return len(old.items), sorted(found)


def main() -> int:
    if len(sys.argv) != 3:
        print(__doc__, file=sys.stderr)
        return 2
    count, found = breaks(Path(sys.argv[1]), Path(sys.argv[2]))
    for line in found:
        print(f"went wrong: {line}")
    print(f"{count} public items, {len(found)} incompatible changes")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
