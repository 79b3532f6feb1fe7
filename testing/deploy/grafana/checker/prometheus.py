"""A Prometheus of our own, on a loopback port."""

import json
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request

from .processes import Process, free_port, wait_until

START_WITHIN_S = 30


def promtool(*arguments, cwd=None):
    """Runs it; (whether it is content, what it said)."""
    done = subprocess.run(["promtool", *arguments], cwd=cwd, capture_output=True, text=True, check=False)
    return done.returncode == 0, done.stdout + done.stderr


def missing():
    """What to install, if anything."""
    gone = [name for name in ("prometheus", "promtool") if not shutil.which(name)]
    return f"no {' and no '.join(gone)} in PATH: apt-get install prometheus has both" if gone else None


class Prometheus:
    """With the rules of these files; scrapes `targets`, addresses of one job, every second."""

    def __init__(self, folder, rules, targets=()):
        folder.mkdir()
        self.targets = folder / "targets.json"
        self.scrape(targets)
        config = {
            "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(file) for file in rules],
            "scrape_configs": [{"job_name": "netsy", "file_sd_configs": [{"files": [str(self.targets)]}]}],
        }
        # JSON is YAML.
        (folder / "prometheus.yaml").write_text(json.dumps(config))
        self.address = f"127.0.0.1:{free_port()}"
        self.process = Process("prometheus", [
            "prometheus", f"--config.file={folder / 'prometheus.yaml'}", f"--storage.tsdb.path={folder / 'data'}",
            f"--web.listen-address={self.address}", "--log.level=warn",
        ], folder / "prometheus.log")
        self.process.start()
        wait_until("prometheus is ready", START_WITHIN_S, self.ready)

    def scrape(self, targets):
        """From now on these; Prometheus sees by itself that the file is another one."""
        beside = self.targets.with_suffix(".new")
        beside.write_text(json.dumps([{"targets": list(targets)}]))
        beside.rename(self.targets)

    def ready(self):
        self.process.must_run()
        try:
            with urllib.request.urlopen(f"http://{self.address}/-/ready", timeout=5) as answer:
                return answer.status == 200
        except OSError:
            return False

    def ask(self, what, **parameters):
        """The data of an API call. A refusal is a ValueError with Prometheus' reason."""
        url = f"http://{self.address}/api/v1/{what}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=30) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as refusal:
            raise ValueError(json.load(refusal).get("error", str(refusal))) from refusal

    def query(self, expression):
        return self.ask("query", query=expression)["result"]

    def alerts(self):
        """Every alert rule, as Prometheus understood it; `group` is added."""
        groups = self.ask("rules")["groups"]
        return [rule | {"group": group["name"]} for group in groups for rule in group["rules"] if rule["type"] == "alerting"]

    def records(self):
        """Every recording rule."""
        return [rule for group in self.ask("rules")["groups"] for rule in group["rules"] if rule["type"] == "recording"]

    def active(self) -> list[dict]:
        """The alerts that are firing or pending now."""
        return self.ask("alerts")["alerts"]

    def firing(self):
        """The alerts that fire now."""
        return [alert for alert in self.active() if alert["state"] == "firing"]

    def stop(self):
        self.process.stop()


def seconds(duration):
    """`1m30s` and the like in seconds."""
    units = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800, "y": 31536000}
    parts = re.findall(r"(\d+)(ms|[smhdwy])", duration)
    if "".join(map("".join, parts)) != duration:
        raise ValueError(f"{duration!r} is no duration")
    return sum(int(number) * units[unit] for number, unit in parts)
