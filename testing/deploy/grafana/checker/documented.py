"""The manual's tables of metrics as data, and the headings of other pages."""

import re

ROW = re.compile(r"^\| `(\w+)` \| (\w+) \| ([^|]*) \|")
# Prometheus' own, or put on by it.
OWN_METRICS = {"up", "ALERTS"}
OWN_LABELS = {"job", "instance", "namespace", "alertname", "alertstate"}
PARTS = ("_bucket", "_sum", "_count")


class Documented:
    """Which metrics there are, of which kind, with which labels."""

    def __init__(self, *pages):
        self.metrics = {}
        for page in pages:
            rows = [row.groups() for line in page.read_text().splitlines() if (row := ROW.match(line))]
            if not rows:
                raise ValueError(f"{page} has no table of metrics")
            self.metrics |= {name: (kind, set(re.findall(r"`(\w+)`", labels))) for name, kind, labels in rows}

    def labels(self, series):
        """The labels of a series; None if there is no such."""
        if series in OWN_METRICS:
            return set(OWN_LABELS)
        for part in PARTS:
            kind, labels = self.metrics.get(series.removesuffix(part), ("", set()))
            if series.endswith(part) and kind == "histogram":
                return labels | OWN_LABELS | ({"le"} if part == "_bucket" else set())
        kind, labels = self.metrics.get(series, ("", None))
        return None if labels is None or kind == "histogram" else labels | OWN_LABELS

    def faults(self, selectors, grouping):
        """What of an expression is not documented."""
        known = set(OWN_LABELS)
        for series, compared, _ in selectors:
            labels = self.labels(series)
            if labels is None:
                yield f"{series} is not in docs/reference/metrics.md"
                continue
            known |= labels
            yield from (f"{series} has no label {label}" for label in sorted(compared - labels))
        yield from (f"nothing here has the label {label}" for label in sorted(grouping - known))


def headings(page):
    """The anchors of a page, made as code hosts and mdBook make them."""
    found = set()
    for line in page.read_text().splitlines():
        if re.match(r"#+ ", line):
            text = line.lstrip("#").strip().lower()
            found.add(re.sub(r"[^\w\- ]", "", text).replace(" ", "-"))
    return found
