"""The dashboard's JSON: what it asks Prometheus, and whether Grafana can lay it out."""

import json
import re

WIDTH = 24
# What Grafana puts in for its variables when the check asks.
VARIABLES = {"$__rate_interval": "1m", "$__range": "1h", "$job": "netsy", "$namespace": ".*", "$instance": ".*"}
LABEL_VALUES = re.compile(r"label_values\((.*), *(\w+)\)")


class Dashboard:
    def __init__(self, path):
        self.json = json.loads(path.read_text())
        # Rows that are folded hold their panels.
        self.panels = [panel for top in self.json["panels"] for panel in [top, *top.get("panels", [])]]

    def queries(self):
        """(where it stands, expression) of all panels, annotations and variables, variables still in it."""
        for panel in self.panels:
            for target in panel.get("targets", []):
                yield f"panel {panel['title']!r}", target["expr"]
        for annotation in self.json["annotations"]["list"]:
            yield f"annotation {annotation['name']!r}", annotation["expr"]
        for variable in self.json["templating"]["list"]:
            if variable["type"] == "query":
                selector, label = LABEL_VALUES.fullmatch(variable["definition"]).groups()
                yield f"variable {variable['name']!r}", f"count by ({label}) ({selector})"

    def faults(self):
        """What Grafana would show wrongly, or not at all."""
        ids, places = set(), {}
        names = {variable["name"] for variable in self.json["templating"]["list"]}
        for panel in self.panels:
            title, at = panel.get("title"), panel["gridPos"]
            if not title:
                yield f"panel {panel['id']} has no title"
            if panel["id"] in ids:
                yield f"{title}: its id {panel['id']} is taken"
            ids.add(panel["id"])
            if at["x"] + at["w"] > WIDTH:
                yield f"{title}: is beyond the right edge"
            for cell in ((x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])):
                if other := places.get(cell):
                    yield f"{title}: lies over {other}"
                    break
                places[cell] = title
            if panel["type"] == "row":
                continue
            if not panel.get("targets"):
                yield f"{title}: asks for nothing"
            if not panel.get("description"):
                yield f"{title}: has no description"
            for part in [panel, *panel["targets"]]:
                if part.get("datasource") != {"type": "prometheus", "uid": "${datasource}"}:
                    yield f"{title}: has a data source of its own"
            if len({target["refId"] for target in panel["targets"]}) < len(panel["targets"]):
                yield f"{title}: two queries have one refId"
        for where, query in self.queries():
            for variable in re.findall(r"\$\{?(\w+)", query):
                if variable not in names and not variable.startswith("__"):
                    yield f"{where}: there is no variable {variable}"


def filled_in(query, **values):
    """The query as Grafana sends it."""
    for name, value in (VARIABLES | {f"${name}": value for name, value in values.items()}).items():
        query = query.replace(name, value)
    assert "$" not in query, f"a variable is left in {query}"
    return query
