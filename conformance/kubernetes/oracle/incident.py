"""One incident: applications, ordinary changes, a mistake, more changes, and the undo."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from . import invariants, mistakes
from .api import BUILT_IN, POD, SERVICE, Key, Object, Objects, Refused
from .applications import DATABASE, REPORT, WEB, Application, database_kind, service
from .cluster import Cluster
from .declared import declared_state
from .invariants import Violation
from .metadata import application_of, is_terminating, team_of
from .netsy import Outcome, confirm
from .scenario import DELETIONS, EDITS, Mistake, Scenario, Step, Timing, Twist
from .team import Team
from .verdict import unnamed
from .waiting import WAIT_MAX_S, Stalled, remaining, wait_until

# How long Kubernetes may take after the command. It includes the grace period of Pods that are stopping.
RECOVERY_MAX_S = 75


class Incident:
    def __init__(self, cluster: Cluster, scenario: Scenario) -> None:
        self.cluster = cluster
        self.scenario = scenario
        self.teams = {name: Team(cluster, name) for name in (scenario.team, scenario.neighbour)}
        self.team = self.teams[scenario.team]
        self.kinds = [*BUILT_IN, database_kind(scenario.group)] if scenario.has(DATABASE) else list(BUILT_IN)
        self.log_file = cluster.directory / f"seed-{scenario.seed}.log"
        self.before: Objects = {}
        self.expected: Objects = {}
        self.given_away: list[Violation] = []

    def log(self, message: object) -> None:
        with self.log_file.open("a") as file:
            print(time.strftime("%T", time.gmtime()), message, file=file)

    def cached(self) -> Objects:
        return self.cluster.cache.of_teams(self.teams, self.kinds)

    def current(self) -> Objects:
        api = self.cluster.api
        objects: Objects = {}
        for kind in self.kinds:
            if kind.is_namespaced:
                for namespace in self.teams:
                    objects |= api.list(kind, namespace)[0]
            else:
                objects |= api.list(kind, selector=f"team+in+({','.join(self.teams)})")[0]
        return objects

    def settle(self, obstacles: Callable[[Objects], Sequence[Violation]], wait_max_s: float) -> list[str]:
        """Waits until the cache shows no obstacle and the API server agrees. Returns those that are left at the deadline."""
        return list(map(str, remaining(lambda: obstacles(self.cached()) or obstacles(self.current()), wait_max_s)))

    def require(self, description: str, obstacles: Callable[[Objects], Sequence[Violation]]) -> None:
        if left := self.settle(obstacles, WAIT_MAX_S):
            raise Stalled(f"waited {WAIT_MAX_S} s until {description}: {'; '.join(left)}")
        self.log(description)

    def is_selected(self, item: Object) -> bool:
        return self.scenario.selects(team_of(item), application_of(item))

    def run(self) -> Outcome:
        scenario = self.scenario
        self.log(f"seed {scenario.seed}: {scenario}")
        since = self.cluster.netsy.revision()
        self.install()
        self.take(scenario.earlier_steps)
        self.require("the applications are healthy", self.ill_health)
        if scenario.is_paused:
            self.team.deploy(replace(self.team.applications[scenario.target], is_paused=True))
        if scenario.mistake in DELETIONS:
            self.await_scheduled_job()
        self.before = self.current()

        find_command = self.make_mistake(since)
        self.take(scenario.later_steps)
        self.expect(self.current())
        self.cluster.netsy.await_upload()
        command = find_command()
        self.log(f"running {command}")
        outcome = self.undo(command)
        self.log(outcome)
        return outcome

    def install(self) -> None:
        for team in self.teams.values():
            team.create_namespace()
        for app in self.scenario.applications:
            self.log(app)
            self.teams[app.namespace].deploy(app)
        self.require("the applications are installed", self.ill_health)

    def take(self, steps: Sequence[Step]) -> None:
        for step in steps:
            self.log(f"{step.namespace}/{step.application}: {step.change.value}")
            team = self.teams[step.namespace]
            team.deploy(step.applied_to(team.applications[step.application]))

    def await_scheduled_job(self) -> None:
        """Waits until the selection's CronJob has finished one more Job, which the undo could then repeat."""
        if not self.scenario.has(REPORT) or not self.scenario.selects(self.team.namespace, REPORT):
            return

        def finished() -> set[Key]:
            jobs = self.cluster.kubelet.completed_jobs.copy()
            return {key for key in jobs if key.namespace == self.team.namespace and key.name.startswith(f"{REPORT}-schedule")}

        earlier = finished()
        wait_until("the CronJob has run", lambda: finished() - earlier)
        self.log("the CronJob has run")

    def make_mistake(self, since: int) -> Callable[[], str]:
        """Returns how the operator finds the command, which they do only after the later changes."""
        scenario = self.scenario
        netsy = self.cluster.netsy
        if scenario.mistake in DELETIONS:
            began = self.make_deletion()
            return lambda: netsy.command_for_deletion(self.history_selection(), since, began)
        began = netsy.revision()
        self.log(f"making the mistake after revision {began}")
        if scenario.mistake in EDITS:
            edited = mistakes.edit(scenario, self.team)
            self.require("the controllers have observed the edit", self.unobserved)
            return lambda: netsy.command_for_edit(edited, began)
        mistakes.overwrite(scenario, self.team)
        self.require("the controllers have observed the mistake", self.unobserved)
        self.await_scheduled_job()
        return lambda: f"netsy revert --namespace {scenario.team} --to {began}"

    def make_deletion(self) -> int:
        """Returns the revision before it, once the operator has noticed."""
        scenario = self.scenario
        with self.team.deleting(is_alone=scenario.lists_everything):
            if scenario.timing != Timing.LATE:
                self.cluster.kubelet.slow_namespaces.update(self.teams)
            if scenario.has_slow_finalizer:
                self.cluster.operator.slow_namespaces.update(self.teams)
            began = self.cluster.netsy.revision()
            self.log(f"making the mistake after revision {began}")
            mistakes.delete(scenario, self.team)
        if scenario.timing == Timing.STOPPING:
            wait_until("a Pod is stopping", lambda: any(key.kind == POD and is_terminating(item) for key, item in self.cached().items()))
        if scenario.timing == Timing.LATE:
            self.require("the deletion has ended", self.unfinished_deletion)
        if scenario.twist:
            mistakes.twist(scenario, self.team, self.before)
        return began

    def history_selection(self) -> list[str]:
        if self.scenario.lists_everything:
            return []
        if self.scenario.mistake == Mistake.DEFINITION:
            return [f"crd/databases.{self.scenario.group}"]
        return ["--namespace", self.scenario.team]

    def expect(self, after: Objects) -> None:
        selected = {key: item for key, item in self.before.items() if self.is_selected(item)}
        others = {key: item for key, item in after.items() if not self.is_selected(item)}
        self.expected = declared_state(selected | others)

    def undo(self, command: str) -> Outcome:
        if not self.scenario.reverts_namespace():
            return confirm(command)
        with self.cluster.bursts.shared():
            return confirm(command)

    def unfinished_deletion(self, objects: Objects) -> list[Violation]:
        terminating = [Violation(key, "is terminating") for key, item in objects.items() if is_terminating(item)]
        return [*terminating, *invariants.orphans(objects)]

    def unobserved(self, objects: Objects) -> list[Violation]:
        stale = [
            Violation(key, "is not observed")
            for key, item in objects.items()
            if key.kind != POD and item.get("status", {}).get("observedGeneration", 0) not in (0, item["metadata"].get("generation"))
        ]
        return [*stale, *self.unfinished_deletion(objects)]

    def ill_health(self, objects: Objects) -> list[Violation]:
        """The invariants that hold before a mistake too."""
        cluster = self.cluster
        schedules = {owner: key for owner, key in cluster.operator.backup_schedules.copy().items() if key.namespace in self.teams}
        return [
            *invariants.unavailable_workloads(objects),
            *invariants.unfinished_jobs(objects),
            *invariants.lost_volumes(objects, cluster.provisioner.destroyed),
            *invariants.orphans(objects),
            *invariants.skipped_finalizers(objects, schedules),
            *invariants.shared_allocations(objects),
            *(Violation(key, "ran twice") for key in cluster.kubelet.repeated_jobs.copy() if key.namespace in self.teams),
        ]

    def violations(self, objects: Objects) -> list[Violation]:
        is_displaced = self.scenario.twist in (Twist.PORT, Twist.ADDRESS)
        displaced = [Key.of(service(self.team.applications[self.scenario.target]))] if is_displaced else []
        return [*invariants.wrong_state(objects, self.expected, displaced), *self.ill_health(objects), *self.given_away]

    def unexplained(self, outcome: Outcome) -> list[str]:
        """Gives Kubernetes time, and returns the violations that the command did not name in a failure."""
        return self.settle(lambda objects: unnamed(self.violations(objects), self.before | objects, outcome), RECOVERY_MAX_S)

    def request_allocations(self) -> None:
        """Another team asks for the address and the node port of each selected Service, and must be refused."""
        services = self.cluster.api.list(SERVICE, self.team.namespace)[0]
        for key, item in services.items():
            if self.is_selected(item) and item["spec"]["type"] == "NodePort":
                self.request_allocation(key, "address", clusterIP=item["spec"]["clusterIP"])
                self.request_allocation(key, "port", type="NodePort", ports=item["spec"]["ports"])

    def request_allocation(self, holder: Key, what: str, **spec: object) -> None:
        rival = Application(WEB, f"{holder.namespace}-{holder.name}-{what}", "default", self.scenario.group)
        try:
            self.cluster.api.create(service(rival, **spec))
        except Refused as error:
            if "already allocated" not in str(error):
                raise
        else:
            self.given_away.append(Violation(holder, f"shares its {what}", "the API server gave it to a new Service"))
