"""Usage: compare.py OLD NEW [ADDITIONS]

Reports the changes that can stop a program from compiling. OLD and NEW are directories with the rustdoc JSON of each
crate. Version numbers excuse nothing. With the file ADDITIONS, also reports the new visible items that it does not
list.
"""

import sys
from pathlib import Path

from additions import violations
from surface import Surface
from workspace import Workspace


def surfaces(old_directory: Path, new_directory: Path) -> tuple[Surface, Surface]:
    before, after = Workspace(old_directory), Workspace(new_directory)
    # A type keeps its old name as long as any of its public paths remains, wherever it is defined now.
    old_names = before.names()
    new_names = after.names() | {
        item.key: old_names[before.public[path].key] for path, item in after.public.items() if path in before.public
    }
    return Surface(before, old_names), Surface(after, new_names)


def breaks(old: Surface, new: Surface) -> list[str]:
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
    return sorted(found)


def main() -> int:
    if len(sys.argv) not in (3, 4):
        print(__doc__, file=sys.stderr)
        return 2
    old, new = surfaces(Path(sys.argv[1]), Path(sys.argv[2]))
    broken = breaks(old, new)
    rejected = violations(old, new, Path(sys.argv[3])) if len(sys.argv) == 4 else []
    for line in broken + rejected:
        print(f"went wrong: {line}")
    print(f"{len(old.items)} public items, {len(broken)} incompatible changes, {len(rejected)} rejected additions")
    return 1 if broken or rejected else 0


if __name__ == "__main__":
    sys.exit(main())
