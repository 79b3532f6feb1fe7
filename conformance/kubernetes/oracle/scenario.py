"""Everything that a seed decides. Nothing here touches a cluster."""

from dataclasses import dataclass, replace
from enum import Enum
from random import Random

from .applications import DATABASE, RELEASE, REPORT, SHAPES, STORE, WEB, Application

# Long enough to run two netsy commands while the Pods are stopping.
SLOW_GRACE_S = 20


class Mistake(Enum):
    NAMESPACE = "delete the namespace"
    MANIFESTS = "delete the manifests of {}"
    OBJECT = "delete the workload of {}"
    COLLECTIONS = "delete all Deployments, StatefulSets and Services"
    CLAIM = "delete the claims of {}"
    DEFINITION = "delete the CRD"
    UNINSTALL = "uninstall {}"
    IMAGE = "give {} a broken image"
    SCALE = "scale {} to zero"
    SETTINGS = "edit the settings of {}"
    REPLACEMENT = "delete {} and create it differently"
    APPLY = "apply another environment's manifests"
    UPGRADE = "upgrade {} to a broken version"


class Timing(Enum):
    AT_ONCE = "at once"
    STOPPING = "while Pods stop"
    LATE = "later"


class Twist(Enum):
    PASSWORD = "the password is generated again"
    PORT = "another team takes the node port"
    ADDRESS = "another team takes the address"


class Change(Enum):
    SETTINGS = "edit the settings"
    ROLLOUT = "roll out a version"
    SCALE = "add a replica"
    REVOKE = "delete the token"


DELETIONS = frozenset(
    (Mistake.NAMESPACE, Mistake.MANIFESTS, Mistake.OBJECT, Mistake.COLLECTIONS, Mistake.CLAIM, Mistake.DEFINITION, Mistake.UNINSTALL)
)
EDITS = frozenset((Mistake.IMAGE, Mistake.SCALE, Mistake.SETTINGS))

# Consecutive seeds take these in turn: a mistake, and the shapes of application that it can hit.
ROTATION = (
    (Mistake.NAMESPACE, (WEB,)),
    (Mistake.IMAGE, (WEB, STORE)),
    (Mistake.MANIFESTS, (WEB,)),
    (Mistake.DEFINITION, (DATABASE,)),
    (Mistake.REPLACEMENT, (WEB, STORE, DATABASE)),
    (Mistake.NAMESPACE, (STORE,)),
    (Mistake.UNINSTALL, (RELEASE,)),
    (Mistake.APPLY, (REPORT,)),
    (Mistake.OBJECT, (WEB, STORE, REPORT)),
    (Mistake.SETTINGS, (WEB, STORE, REPORT)),
    (Mistake.NAMESPACE, (REPORT, RELEASE)),
    (Mistake.CLAIM, (STORE, DATABASE)),
    (Mistake.MANIFESTS, (STORE, REPORT, DATABASE)),
    (Mistake.UPGRADE, (RELEASE,)),
    (Mistake.IMAGE, (DATABASE, REPORT)),
    (Mistake.NAMESPACE, (DATABASE,)),
    (Mistake.COLLECTIONS, (WEB,)),
    (Mistake.OBJECT, (DATABASE,)),
    (Mistake.SCALE, (WEB, STORE, DATABASE)),
    (Mistake.APPLY, (DATABASE,)),
)


@dataclass(frozen=True)
class Step:
    change: Change
    namespace: str
    application: str

    def applied_to(self, app: Application) -> Application:
        return {
            Change.SETTINGS: replace(app, color=f"light {app.color}"),
            Change.ROLLOUT: replace(app, version=app.version + 1),
            Change.SCALE: replace(app, replicas=app.replicas + 1),
            Change.REVOKE: replace(app, has_token=False),
        }[self.change]


class Scenario:
    def __init__(self, seed: int) -> None:
        random = Random(seed)
        self.seed = seed
        self.team = f"shop-{seed}"
        self.neighbour = f"billing-{seed}"
        self.group = f"s{seed}.example.com"
        self.mistake, shapes = ROTATION[seed % len(ROTATION)]
        # An application is named after its shape.
        self.target = random.choice(shapes)
        self.timing = self.draw_timing(random)
        self.twist = self.draw_twist(random)
        # Whether the operator reads the history of the whole cluster. No link leads from a namespace to a ClusterRole.
        has_unlinked = (self.mistake, self.target) == (Mistake.MANIFESTS, WEB)
        self.lists_everything = self.mistake in DELETIONS and (has_unlinked or random.random() < 0.25)
        self.propagation = random.choice(("Background", "Background", "Foreground"))
        self.applications = self.draw_applications(random)
        self.earlier_steps = self.draw_earlier_steps(random)
        self.later_steps = self.draw_later_steps(random)
        # The controller of a paused Deployment creates no ReplicaSet.
        self.is_paused = self.mistake in DELETIONS and self.target == WEB and random.random() < 0.2
        self.has_slow_finalizer = self.timing != Timing.LATE and random.random() < 0.5

    def __str__(self) -> str:
        pause = [f"pause {self.target}"] if self.is_paused else []
        twist = [self.twist.value] if self.twist else []
        return ", ".join([*pause, self.mistake.value.format(self.target), *twist, f"undo {self.timing.value}"])

    def has(self, shape: str) -> bool:
        return any(app.shape == shape for app in self.applications)

    def selects(self, team: str, application: str) -> bool:
        """Whether the undo must return that application's objects to their state before the mistake."""
        if self.mistake == Mistake.DEFINITION:
            return application == DATABASE
        takes_namespace = self.mistake in (Mistake.NAMESPACE, Mistake.COLLECTIONS) or self.reverts_namespace()
        return team == self.team and (takes_namespace or application == self.target)

    def reverts_namespace(self) -> bool:
        return self.mistake not in DELETIONS | EDITS

    def draw_timing(self, random: Random) -> Timing:
        if self.mistake not in DELETIONS:
            return Timing.LATE
        # A claim stays for as long as a Pod uses it.
        if self.mistake == Mistake.CLAIM:
            return Timing.AT_ONCE
        # A Job's Pods have exited already.
        if self.target == REPORT and self.mistake != Mistake.NAMESPACE:
            return random.choice((Timing.AT_ONCE, Timing.LATE))
        return random.choices((Timing.STOPPING, Timing.AT_ONCE, Timing.LATE), weights=(35, 20, 45))[0]

    def draw_twist(self, random: Random) -> Twist | None:
        twists = []
        if self.mistake in (Mistake.MANIFESTS, Mistake.UNINSTALL) and self.target != DATABASE:
            twists.append(Twist.PASSWORD)
        if self.mistake in DELETIONS - {Mistake.OBJECT} and self.target in (WEB, RELEASE):
            twists.append(random.choice((Twist.PORT, Twist.ADDRESS)))
        return random.choice(twists) if twists and self.timing == Timing.LATE and random.random() < 0.3 else None

    def draw_applications(self, random: Random) -> list[Application]:
        others = [shape for shape in SHAPES if shape != self.target]
        shapes = [self.target, *random.sample(others, random.randint(1, 2))]
        neighbours = [DATABASE] if self.mistake == Mistake.DEFINITION else []
        neighbours.append(random.choice((WEB, STORE)))
        placed = [(self.team, shape) for shape in shapes] + [(self.neighbour, shape) for shape in neighbours]
        return [self.draw_application(random, namespace, shape) for namespace, shape in placed]

    def draw_application(self, random: Random, namespace: str, shape: str) -> Application:
        replicas = random.randint(1, 2)
        # Under the policy Delete, a disk is lost once its claim is gone, whatever netsy does.
        is_too_late = self.mistake in DELETIONS and self.timing == Timing.LATE
        storage_class = "delete" if random.random() < (0.1 if is_too_late else 0.7) else "retain"
        # A revert keeps a new claim by design, so it could not undo the replacement of a Database that has one.
        is_replaced = self.mistake == Mistake.REPLACEMENT and shape == self.target == DATABASE
        return Application(
            shape=shape,
            name=shape,
            namespace=namespace,
            group=self.group,
            replicas=replicas,
            storage_class="" if is_replaced else storage_class,
            pod_management=random.choice(("Parallel", "OrderedReady")),
            grace_s=1 if self.timing == Timing.LATE else SLOW_GRACE_S,
        )

    def draw_earlier_steps(self, random: Random) -> list[Step]:
        apps = random.choices(self.applications, k=random.randint(2, 3))
        return [Step(random.choice(list(Change)), app.namespace, app.name) for app in apps]

    def draw_later_steps(self, random: Random) -> list[Step]:
        """Changes outside the selection must stay. A revert of the namespace must undo those inside it."""
        apps = [app for app in self.applications if self.reverts_namespace() or not self.selects(app.namespace, app.name)]
        if self.timing != Timing.LATE:
            app = random.choice([app for app in apps if app.shape != RELEASE])
            return [Step(Change.SETTINGS, app.namespace, app.name)]
        # Another replica can bring another claim, which a revert keeps by design.
        changes = [Change.SETTINGS, Change.ROLLOUT, Change.REVOKE]
        return [Step(random.choice(changes), app.namespace, app.name) for app in random.choices(apps, k=random.randint(2, 3))]
