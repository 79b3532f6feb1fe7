"""Finds tests that cargo or the suites would leave out without a word. Run it from the workspace's root."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import tree_sitter_rust
from tree_sitter import Language, Node, Parser

PARSER = Parser(Language(tree_sitter_rust.language()))
TABLE = Path("scripts/suite-modules")
CORE_TESTS = Path("scripts/core-tests")

TEST = re.compile(r"#\[(?:\w+::)?test\b")
PATH = re.compile(r'#\[path = "([^"]+)"\]')
FENCE = re.compile(r"^\s*//[/!]\s*```(.*)", re.MULTILINE)
CONDITION = re.compile(r"#!?\[(ignore|cfg\([^]]*|cfg_attr\([^]]*\bignore)")
# Core runs on Linux without optional features. Any other condition may leave a test out.
HOLDS_IN_CORE = re.compile(
    r'cfg\((test|unix|target_os = "linux"|not\(feature = "[\w-]+"\))\)|cfg_attr\(not\(target_os = "linux"\), ignore'
)
# Such a function is a generator that a developer runs for a new format version.
WRITES_FIXTURES = '#[ignore = "writes the fixture'


@dataclass(frozen=True)
class Test:
    target: str
    name: str
    attributes: str = ""  # With those of the enclosing modules.
    file: Path = Path()


@dataclass(frozen=True)
class Row:
    """A line of the table of suites."""

    suite: str
    target: str
    module: str
    also: str = ""

    def matches(self, test: Test) -> bool:
        """The test runner searches the whole name, and gets the same filters in every target."""
        if self.module == "*":
            return test.target == self.target
        return f"{self.module}::" in test.name


def suites_of(test: Test, rows: list[Row]) -> set[str]:
    """The suites that run `test`, as `scripts/test` selects them. "core" also stands for processes.

    >>> rows = [Row("stores", "e2e", "real"), Row("large", "e2e", "suite_large"), Row("crash", "e2e", "kill", "also")]
    >>> def suites(*test: str) -> list[str]:
    ...     return sorted(suites_of(Test(*test), rows))
    >>> suites("e2e", "a::real_name"), suites("e2e", "real::a"), suites("e2e", "real::suite_large::a")
    (['core'], ['stores'], ['large'])
    >>> suites("e2e", "kill::a"), suites("e2e", "kill::a", "#[ignore]")
    (['core', 'crash'], ['crash'])
    >>> suites("objects", "real::a"), suites("e2e", "a", "#[ignore]"), suites("e2e", "a", '#[cfg(feature = "x")]')
    ([], [], [])
    >>> suites("e2e", "a", "#![cfg(not(debug_assertions))]"), suites("e2e", "a", "#[cfg_attr(unix, ignore)]")
    ([], [])
    """
    matching = [row for row in rows if row.matches(test)]
    suites = {row.suite for row in matching if row.target == test.target}
    for row in matching:
        if row.module.startswith("suite_"):
            suites &= {row.suite}

    is_enabled = all(HOLDS_IN_CORE.fullmatch(condition) for condition in CONDITION.findall(test.attributes))
    if is_enabled and all(row.also == "also" for row in matching):
        suites.add("core")
    return suites


def text(node: Node | None) -> str:
    return (node.text or b"").decode() if node else ""


class Target:
    """The files and the tests of one of cargo's targets."""

    def __init__(self, name: str, root: Path, features: list[str]) -> None:
        self.name = name
        self.files: list[Path] = []
        self.tests: list[Test] = []
        self.read(root, root.parent, "", "".join(f'#[cfg(feature = "{feature}")]' for feature in features))

    def read(self, file: Path, folder: Path, prefix: str, inherited: str) -> None:
        self.files.append(file)
        self.visit(PARSER.parse(file.read_bytes()).root_node, file, folder, prefix, inherited)

    def visit(self, module: Node, file: Path, folder: Path, prefix: str, inherited: str) -> None:
        """`folder` holds the files of the submodules, and `inherited` the attributes of the enclosing modules."""
        own = ""
        for item in module.named_children:
            if item.is_extra:
                continue
            if item.type == "inner_attribute_item":
                inherited += text(item)
                continue
            if item.type == "attribute_item":
                own += text(item)
                continue

            name = text(item.child_by_field_name("name"))
            attributes = inherited + own
            if item.type == "mod_item":
                inner = f"{prefix}{name}::"
                if body := item.child_by_field_name("body"):
                    self.visit(body, file, folder / name, inner, attributes)
                elif path := PATH.search(own):
                    source = (file.parent / path[1]).resolve()
                    self.read(source, source.parent, inner, attributes)
                else:
                    for source in filter(Path.is_file, [folder / f"{name}.rs", folder / name / "mod.rs"]):
                        self.read(source, folder / name, inner, attributes)
            elif TEST.search(own):
                self.tests.append(Test(self.name, prefix + name, attributes, file))
            elif item.type != "function_item" and TEST.search(text(item)):
                self.tests.append(Test(self.name, f"{prefix}(in a macro)", attributes + text(item), file))
            own = ""


def has_doctest(code: str) -> bool:
    r"""Whether a doc comment opens a code block that is not marked as text.

    >>> has_doctest("//! ```text\n//! a diagram\n//! ```")
    False
    >>> has_doctest("//! ```text\n//! ```\n    /// ```\n    /// f();\n    /// ```")
    True
    """
    return any(language != "text" for language in FENCE.findall(code)[::2])


def suite_problems(tests: list[Test]) -> Iterator[tuple[Path, str]]:
    lines = TABLE.read_text(encoding="utf-8").splitlines()
    rows = [Row(*line.split()) for line in lines if line and not line.startswith("#")]
    for test in tests:
        if not suites_of(test, rows) and WRITES_FIXTURES not in test.attributes:
            yield test.file, f"no suite runs {test.name} of the target {test.target}: add its module to {TABLE}"

    script = Path("scripts/test").read_text(encoding="utf-8")
    functions = dict(re.findall(r"^suite_(\S+)\(\) \{(.*?)^\}", script, re.MULTILINE | re.DOTALL))
    for row in rows:
        if "${modules[@]}" not in functions.get(row.suite, ""):
            yield TABLE, f"scripts/test has no suite {row.suite} that runs its modules: correct the name or the suite"
        if not any(test.target == row.target and row.matches(test) for test in tests):
            yield TABLE, f"the target {row.target} has no test in {row.module}: correct or remove that line"

    shared = [test.name for test in tests if test.target == "e2e" and "core" in suites_of(test, rows)]
    for line in CORE_TESTS.read_text(encoding="utf-8").splitlines():
        if not line.startswith("#") and not any(line in name for name in shared):
            yield CORE_TESTS, f"core can run no end-to-end test named {line}: correct or remove that line"


def problems() -> Iterator[tuple[Path, str]]:
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    tests = []
    for package in json.loads(metadata)["packages"]:
        unused = set(Path(package["manifest_path"]).resolve().with_name("tests").rglob("*.rs"))
        for settings in package["targets"]:
            features = settings.get("required-features", [])
            if package["name"] == "netsy-sim":
                # `cargo dev-test` excludes this package.
                features = ["simulation"]
            target = Target(settings["name"], Path(settings["src_path"]).resolve(), features)
            unused -= set(target.files)
            tests += target.tests

            if not settings["test"]:
                for file in sorted({test.file for test in target.tests}):
                    yield file, f"its tests do not run: set `test = true` for {target.name} in Cargo.toml"
            if settings["kind"] == ["lib"] and not settings["doctest"]:
                for file in target.files:
                    if has_doctest(file.read_text(encoding="utf-8")):
                        yield file, "its doctests do not run: remove `doctest = false` from Cargo.toml"

        for file in sorted(unused):
            yield file, "no test binary includes it: add a `mod` line for it, usually to tests/main.rs"
    yield from suite_problems(tests)


if __name__ == "__main__":
    found = [f"{file.resolve().relative_to(Path.cwd())}: {problem}" for file, problem in problems()]
    sys.exit("\n".join(found) or None)
