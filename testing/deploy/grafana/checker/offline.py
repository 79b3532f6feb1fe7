"""What can be seen without a cluster."""

import json
import re
import shutil
import tempfile
from pathlib import Path

from .dashboard import Dashboard, filled_in
from .documented import Documented, headings
from .prometheus import Prometheus, promtool
from .promql import asked

ANNOTATIONS = {"summary", "description", "action", "runbook"}
SEVERITIES = {"critical", "warning"}
# How promtool tells of a test that failed.
EXPECTED_AND_GOT = re.compile(r"^ *exp: *(.*)\n *got: *(.*)$", re.MULTILINE)
ALERT_NAME = re.compile(r'alertname=\\?"(\w+)')


class Offline:
    """The checks are its methods that begin with `check_`; each gives what is wrong."""

    def __init__(self, here):
        self.here = here
        docs = here.parent.parent / "docs"
        self.documented = Documented(docs / "reference/metrics.md", docs / "reference/backups.md")
        self.dashboard = Dashboard(here / "netsy-dashboard.json")
        self.folder = Path(tempfile.mkdtemp(prefix="netsy-grafana-"))
        self.prometheus, self.alerts = None, []

    def begin(self):
        here = self.here
        rules = [here / "netsy-alerts.yaml", here / "netsy-go-names.yaml"]
        good, said = promtool("check", "rules", *map(str, rules))
        if not good:
            raise AssertionError(f"promtool check rules:\n{said}")
        # It reads the rules and the queries for us; it scrapes nothing.
        self.prometheus = Prometheus(self.folder / "prometheus", rules)
        self.alerts = self.prometheus.alerts()

    def close(self, keep):
        if self.prometheus:
            self.prometheus.stop()
        if keep:
            print(f"what was made on the way is in {self.folder}")
        else:
            shutil.rmtree(self.folder)

    def expressions(self):
        yield from ((alert["name"], alert["query"]) for alert in self.alerts)
        yield from self.dashboard.queries()
        yield from ((rule["name"], rule["query"]) for rule in self.prometheus.records())

    def check_every_series_is_documented(self):
        for where, expression in self.expressions():
            yield from (f"{where}: {fault}" for fault in self.documented.faults(*asked(expression)))

    def check_only_netsy_is_asked_for(self):
        """What other programs serve, too, is chosen by job."""
        for where, expression in self.expressions():
            for series, labels, _ in asked(expression)[0]:
                if not series.startswith("netsy_") and "job" not in labels:
                    yield f"{where}: {series} of whatever serves it; add a matcher for job"

    def check_names_of_the_go_program(self):
        """Each is one that nodes do not serve themselves, and that docs/reference/metrics.md has for it."""
        page = (self.here.parent.parent / "docs/reference/metrics.md").read_text()
        for name in sorted({re.sub("_(bucket|sum|count)$", "", rule["name"]) for rule in self.prometheus.records()}):
            if self.documented.labels(name) is not None or self.documented.labels(f"{name}_count") is not None:
                yield f"{name} is served, and recorded, too"
            if f"`{name}`" not in page:
                yield f"{name} is not in docs/reference/metrics.md"

    def check_alerts_say_what_to_do(self):
        for alert in self.alerts:
            name, annotations = alert["name"], alert["annotations"]
            if set(annotations) != ANNOTATIONS or not all(annotations.values()):
                yield f"{name}: needs the annotations {', '.join(sorted(ANNOTATIONS))}"
                continue
            if alert["labels"].get("severity") not in SEVERITIES:
                yield f"{name}: its severity is none of {', '.join(sorted(SEVERITIES))}"
            page, _, heading = annotations["runbook"].partition("#")
            path = self.here.parent.parent / page
            if not path.is_file():
                yield f"{name}: there is no {page}"
            elif heading not in headings(path):
                yield f"{name}: {page} has no heading #{heading}"
            for other in re.findall(r"Netsy\w+", " ".join(annotations.values())):
                if other not in {alert["name"] for alert in self.alerts}:
                    yield f"{name}: tells of {other}, which there is not"

    def check_dashboard_can_be_laid_out(self):
        yield from self.dashboard.faults()
        for where, query in self.dashboard.queries():
            try:
                self.prometheus.query(filled_in(query))
            except ValueError as refusal:
                yield f"{where}: {refusal}"

    def check_alerts_fire_and_stay_silent(self):
        good, said = promtool("test", "rules", "netsy-alerts.test.yaml", cwd=self.here)
        if not good:
            yield said

    def check_tests_notice_alerts_that_never_fire(self):
        missed, _ = self.told_of(lambda alert: alert | {"expr": f"({alert['expr']}) and vector(0) > 1"})
        yield from (f"no test notices it of {name}" for name in self.names() if name not in missed)

    def check_tests_notice_alerts_that_fire_too_early(self):
        """Those that are to wait do not; the others fire always."""
        def hasty(alert):
            return alert | ({"for": "0s"} if alert["for"] != "0s" else {"expr": "vector(1)"})

        _, surprising = self.told_of(hasty)
        yield from (f"no test notices it of {name}" for name in self.names() if name not in surprising)

    def names(self):
        return [alert["name"] for alert in self.alerts]

    def told_of(self, change):
        """With each alert changed in some way: the alerts that tests miss, and those that surprise them."""
        rules = [
            change({"alert": alert["name"], "expr": alert["query"], "for": f"{alert['duration']:g}s", "labels": alert["labels"]})
            for alert in self.alerts
        ]
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        # JSON is YAML.
        (folder / "netsy-alerts.yaml").write_text(json.dumps({"groups": [{"name": "changed", "rules": rules}]}))
        shutil.copy(self.here / "netsy-alerts.test.yaml", folder)
        _, said = promtool("test", "rules", "netsy-alerts.test.yaml", cwd=folder)
        missed, surprising = set(), set()
        for expected, got in EXPECTED_AND_GOT.findall(said):
            expected, got = (set(ALERT_NAME.findall(samples)) for samples in (expected, got))
            missed |= expected - got
            surprising |= got - expected
        return missed, surprising
