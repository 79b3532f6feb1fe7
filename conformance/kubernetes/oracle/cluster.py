"""What the incidents of one control plane share."""

from collections.abc import Sequence
from pathlib import Path

from .api import BUILT_IN, DEFINITION, Api, Key, Object
from .applications import DATABASE, Application, database_kind, definition, manifests
from .bursts import Bursts
from .cache import Cache
from .database_operator import DatabaseOperator
from .kubelet import Kubelet
from .metadata import is_terminating, status
from .netsy import Netsy
from .provisioner import Provisioner
from .scenario import Scenario
from .waiting import wait_until


class Cluster:
    def __init__(self, api: Api, netsy: Netsy, directory: Path, scenarios: Sequence[Scenario]) -> None:
        self.api = api
        self.netsy = netsy
        self.directory = directory
        self.bursts = Bursts()
        with_operator = [scenario for scenario in scenarios if scenario.has(DATABASE)]
        self.install_definitions(with_operator)
        custom_kinds = [database_kind(scenario.group) for scenario in with_operator]
        self.cache = Cache(api, [*BUILT_IN, *custom_kinds])
        self.kubelet = Kubelet(api, self.cache)
        self.provisioner = Provisioner(api, self.cache)
        self.operator = DatabaseOperator(api, self.cache, custom_kinds)
        self.cache.control([DEFINITION], self.note_definition)

    def note_definition(self, item: Object) -> bool:
        """The API server deletes a CRD's APIService when the CRD is gone, some seconds after the request."""
        if is_terminating(item):
            self.bursts.note_delete()
        return False

    def install_definitions(self, scenarios: Sequence[Scenario]) -> None:
        """The garbage collector looks for new kinds every 30 s, so all CRDs are installed first."""
        keys = [Key.of(self.api.create(definition(scenario.group, scenario.team))) for scenario in scenarios]
        wait_until("the CRDs are established", lambda: all(map(self.is_established, keys)))
        if scenarios:
            self.await_garbage_collector(scenarios[-1].group)

    def is_established(self, key: Key) -> bool:
        conditions = status(self.api.get(key)).get("conditions") or []
        return any(condition["type"] == "Established" and condition["status"] == "True" for condition in conditions)

    def await_garbage_collector(self, group: str) -> None:
        """Only the garbage collector's watch of a kind can end a deletion in the foreground."""
        kind = database_kind(group)
        probe = self.api.create(manifests(Application(DATABASE, "probe", "default", group))[-1])
        self.api.delete(Key.of(probe), propagationPolicy="Foreground")
        wait_until("the garbage collector knows the CRDs", lambda: not self.api.list(kind)[0])
