"""Finds tests that cargo would leave out without a word. Run it from the workspace's root."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

MODULE = re.compile(r'^\s*(?:#\[path = "([^"]+)"\]\s*)?(?:pub(?:\(\w+\))? )?mod (\w+);', re.MULTILINE)
TEST = re.compile(r"^\s*#\[(?:\w+::)?test\b", re.MULTILINE)
FENCE = re.compile(r"^\s*//[/!]\s*```(.*)", re.MULTILINE)


def files(source: Path, is_root: bool = True) -> Iterator[Path]:
    """Yields `source` and the files of the modules below it."""
    yield source
    folder = source.parent if is_root or source.name == "mod.rs" else source.with_suffix("")
    for path, name in MODULE.findall(source.read_text(encoding="utf-8")):
        candidates = [source.parent / path] if path else [folder / f"{name}.rs", folder / name / "mod.rs"]
        for candidate in filter(Path.is_file, candidates):
            yield from files(candidate.resolve(), is_root=bool(path))


def has_doctest(code: str) -> bool:
    r"""Whether a doc comment opens a code block that is not marked as text.

    >>> has_doctest("//! ```text\n//! a diagram\n//! ```")
    False
    >>> has_doctest("//! ```text\n//! ```\n    /// ```\n    /// f();\n    /// ```")
    True
    """
    return any(language != "text" for language in FENCE.findall(code)[::2])


def problems() -> Iterator[tuple[Path, str]]:
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    for package in json.loads(metadata)["packages"]:
        unused = set(Path(package["manifest_path"]).resolve().with_name("tests").rglob("*.rs"))
        for target in package["targets"]:
            for file in files(Path(target["src_path"]).resolve()):
                unused.discard(file)
                code = file.read_text(encoding="utf-8")
                if not target["test"] and TEST.search(code):
                    yield file, f"its tests do not run: set `test = true` for {target['name']} in Cargo.toml"
                if target["kind"] == ["lib"] and not target["doctest"] and has_doctest(code):
                    yield file, "its doctests do not run: remove `doctest = false` from Cargo.toml"
        for file in sorted(unused):
            yield file, "no test binary includes it: add a `mod` line for it, usually to tests/main.rs"


if __name__ == "__main__":
    found = [f"{file.relative_to(Path.cwd())}: {problem}" for file, problem in problems()]
    sys.exit("\n".join(found) or None)
