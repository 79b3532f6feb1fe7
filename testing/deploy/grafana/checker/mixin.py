"""The alert rules of etcd's monitoring mixin, read from etcd's Go module and sped up, and two common additions."""

import json
import re
import subprocess
from pathlib import Path

MODULE = "go.etcd.io/etcd/v3@v3.7.3"
CHECKSUM = "h1:kwQCa2WSbhLRB9aR1F/UCCGMErwaDKZFHqZzS9cfLGo="
RULE = re.compile(r"alert: '(\w+)',\s*expr: \|\|\|(.*?)\|\|\|", re.DOTALL)
WINDOW_S = 10
SETTINGS = {"etcd_selector": 'job!=""', "etcd_instance_labels": "instance", "network_failure_range": WINDOW_S}
# The mixin notices a lost member only while it is a scrape target.
ADDITIONS = {
    "PeerSendFailures": f"rate(etcd_network_peer_sent_failures_total[{WINDOW_S}s]) > 0",
    "EvenMemberCount": "count(etcd_server_id) % 2 == 0",
}


def write_rules(path: Path) -> None:
    """Every range is WINDOW_S, and every alert waits for 2 s."""
    download = subprocess.run(["go", "mod", "download", "-json", MODULE], cwd="/", check=True, stdout=subprocess.PIPE)
    module = json.loads(download.stdout)
    assert module["Sum"] == CHECKSUM, f"{MODULE} does not have the checksum {CHECKSUM}"
    source = (Path(module["Dir"]) / "contrib/mixin/alerts/alerts.libsonnet").read_text()
    rules = []
    for number, (name, template) in enumerate(RULE.findall(source)):
        expression = re.sub(r"\[\d+[mh]\]", f"[{WINDOW_S}s]", template % SETTINGS)
        expression = re.sub(r"\[\d+m:\d+m\]", f"[{WINDOW_S}s:1s]", expression)
        # Some names have two rules, which a label must tell apart.
        rules.append({"alert": name, "expr": expression, "for": "2s", "labels": {"rule": str(number)}})
    assert len(rules) == source.count("alert: '") > 0, "the mixin has rules in another format"
    rules += [{"alert": name, "expr": expression, "for": "2s"} for name, expression in ADDITIONS.items()]
    # JSON is YAML.
    path.write_text(json.dumps({"groups": [{"name": "etcd", "rules": rules}]}))
