"""Checks that every alert links to a section of its own with a check, a cause and a remedy."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

RULES = "deploy/grafana/netsy-alerts.yaml"
PAGE = "docs/runbooks.md"
PARTS = ("Check", "Cause", "Remedy")


def sections(text: str, start: str) -> dict[str, str]:
    """The text after each match of `start`, by the name that it captures."""
    pieces = re.split(start, text, flags=re.MULTILINE)
    return dict(zip(pieces[1::2], pieces[2::2]))


def faults(rules: str, page: str) -> Iterator[str]:
    r"""What is missing or left over.

    >>> rules = "- alert: A\n  runbook: docs/runbooks.md#a\n"
    >>> page = "### A\n- **Check:** x\n- **Cause:** y\n- **Remedy:** z\n"
    >>> list(faults(rules, page))
    []
    >>> list(faults(rules.replace("#a", "#b"), page.replace(" y", "")))
    ['A: set its runbook to docs/runbooks.md#a', 'A: add "- **Cause:** ..." under "### A" in docs/runbooks.md']
    >>> list(faults(rules, page + "### B\n"))
    ['B: there is no such alert: remove it from docs/runbooks.md']
    """
    alerts = sections(rules, r"^ *- alert: *(\w+)")
    runbooks = sections(page, r"^### (\w+)$")
    for name, rule in alerts.items():
        link = f"{PAGE}#{name.lower()}"
        if link not in re.findall(r"runbook: *(\S+)", rule):
            yield f"{name}: set its runbook to {link}"
        for part in PARTS:
            if not re.search(rf"^- \*\*{part}:\*\* \S", runbooks.get(name, ""), flags=re.MULTILINE):
                yield f'{name}: add "- **{part}:** ..." under "### {name}" in {PAGE}'
    for name in sorted(runbooks.keys() - alerts.keys()):
        yield f"{name}: there is no such alert: remove it from {PAGE}"


if __name__ == "__main__":
    root = Path(__file__).resolve().parent.parent
    found = list(faults(*((root / path).read_text(encoding="utf-8") for path in (RULES, PAGE))))
    sys.exit("\n".join(found) or None)
