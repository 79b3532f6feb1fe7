"""Makes a scenario's mistake, and what happens to the freed names and ports afterwards."""

from dataclasses import replace

from .api import CLAIM, DEPLOYMENT, NAMESPACE, SERVICE, STATEFUL_SET, Key, Objects
from .applications import (
    DATABASE,
    WEB,
    Application,
    definition,
    manifests,
    secret,
    service,
    settings,
)
from .scenario import Mistake, Scenario, Twist
from .team import Team
from .waiting import wait_until


def delete(scenario: Scenario, team: Team) -> None:
    app = team.applications[scenario.target]
    match scenario.mistake:
        case Mistake.NAMESPACE:
            team.api.delete(Key(NAMESPACE, "", team.namespace))
        case Mistake.MANIFESTS:
            for item in manifests(app):
                team.api.delete(Key.of(item))
        case Mistake.OBJECT:
            # The operator would replace what a deletion in the foreground takes, until it sees that deletion.
            propagation = "Background" if app.shape == DATABASE else scenario.propagation
            team.api.delete(Key.of(manifests(app)[-1]), propagationPolicy=propagation)
        case Mistake.COLLECTIONS:
            for kind in (DEPLOYMENT, STATEFUL_SET, SERVICE):
                team.api.request("DELETE", kind.path(team.namespace))
        case Mistake.CLAIM:
            team.api.request("DELETE", f"{CLAIM.path(team.namespace)}?labelSelector=app={app.name}")
        case Mistake.DEFINITION:
            team.api.delete(Key.of(definition(scenario.group, team.namespace)))
        case Mistake.UNINSTALL:
            team.helm("uninstall", app.name)
        case other:
            raise ValueError(f"{other} is no deletion")


def edit(scenario: Scenario, team: Team) -> Key:
    """Returns the one object that has changed."""
    app = team.applications[scenario.target]
    edited = {
        Mistake.IMAGE: replace(app, is_broken=True),
        Mistake.SCALE: replace(app, replicas=0),
        Mistake.SETTINGS: replace(app, color="wrong"),
    }[scenario.mistake]
    changed = settings(edited) if scenario.mistake == Mistake.SETTINGS else manifests(edited)[-1]
    team.deploy(edited)
    return Key.of(changed)


def overwrite(scenario: Scenario, team: Team) -> None:
    """Makes a mistake that changes several objects of the namespace."""
    app = team.applications[scenario.target]
    wrong = replace(app, version=app.version + 10, color="wrong")
    match scenario.mistake:
        case Mistake.REPLACEMENT:
            replace_objects(team, wrong)
        case Mistake.UPGRADE:
            team.deploy(replace(wrong, is_broken=True, has_token=False))
        case Mistake.APPLY:
            team.deploy(wrong)
            add_strangers(scenario, team)
        case other:
            raise ValueError(f"{other} needs no revert of the namespace")


def replace_objects(team: Team, app: Application) -> None:
    """Like `kubectl replace --force`, for the objects in the namespace."""
    items = [item for item in manifests(app) if Key.of(item).namespace]
    with team.deleting():
        for item in items:
            team.api.delete(Key.of(item))
    last = Key.of(items[-1])
    wait_until("the finalizers have run", lambda: last not in team.api.list(last.kind, team.namespace)[0])
    for item in items:
        team.api.apply(item)
    team.note_deployed(app)


def add_strangers(scenario: Scenario, team: Team) -> None:
    """Adds objects that a revert must remove: a web application and, with an operator, a Database that has a finalizer."""
    for item in manifests(Application(WEB, "staging", team.namespace, scenario.group)):
        if Key.of(item).namespace:
            team.api.apply(item)
    if scenario.has(DATABASE):
        team.deploy(Application(DATABASE, "scratch", team.namespace, scenario.group, storage_class=""))


def twist(scenario: Scenario, team: Team, before: Objects) -> None:
    app = team.applications[scenario.target]
    if scenario.twist == Twist.PASSWORD:
        team.api.create(secret(app, "password", "generated again"))
        return
    lost = before[Key.of(service(app))]["spec"]
    taker = Application(WEB, "newcomer", scenario.neighbour, scenario.group)
    if scenario.twist == Twist.PORT:
        team.api.create(service(taker, type="NodePort", ports=lost["ports"]))
    else:
        team.api.create(service(taker, clusterIP=lost["clusterIP"]))
