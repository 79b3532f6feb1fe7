"""The cluster's objects, kept current by watches, so that waiting costs the API server nothing."""

import http.client
import logging
import threading
import time
from collections.abc import Callable, Iterable

from .api import Api, Key, Kind, Object, Objects
from .metadata import team_of

RELIST_PAUSE_S = 0.5
CONTROL_PAUSE_S = 0.2
# A controller that has written gives the cache this long to show the write.
REQUEUE_S = 1.5


class Cache:
    def __init__(self, api: Api, kinds: Iterable[Kind]) -> None:
        self.api = api
        self.by_kind: dict[Kind, Objects] = {kind: {} for kind in kinds}
        for kind in self.by_kind:
            threading.Thread(target=self.follow, args=(kind,), daemon=True).start()

    def follow(self, kind: Kind) -> None:
        while True:
            try:
                self.list_and_watch(kind)
            except (OSError, http.client.HTTPException) as error:
                logging.getLogger("cache").info("%s", error)
            time.sleep(RELIST_PAUSE_S)

    def list_and_watch(self, kind: Kind) -> None:
        objects, version = self.api.list(kind)
        self.by_kind[kind] = objects
        if not version:
            return
        for event, item in self.api.watch(kind, version):
            if event == "DELETED":
                objects.pop(Key.of(item), None)
            else:
                objects[Key.of(item)] = item

    def get(self, key: Key) -> Object | None:
        return self.by_kind[key.kind].get(key)

    def of_teams(self, teams: Iterable[str], kinds: Iterable[Kind]) -> Objects:
        names = set(teams)
        return {key: item for kind in kinds for key, item in self.by_kind[kind].copy().items() if team_of(item) in names}

    def control(self, kinds: Iterable[Kind], reconcile: Callable[[Object], bool]) -> None:
        """Starts a controller, which calls `reconcile` for each object again and again. That returns whether it wrote."""
        threading.Thread(target=self.run_controller, args=(list(kinds), reconcile), daemon=True).start()

    def run_controller(self, kinds: list[Kind], reconcile: Callable[[Object], bool]) -> None:
        written_at: dict[str, float] = {}
        while True:
            for item in [item for kind in kinds for item in self.by_kind[kind].copy().values()]:
                version = item["metadata"]["resourceVersion"]
                if version in written_at and time.monotonic() < written_at[version] + REQUEUE_S:
                    continue
                try:
                    if not reconcile(item):
                        continue
                except OSError as error:
                    logging.getLogger(reconcile.__qualname__).info("%s", error)
                written_at[version] = time.monotonic()
            time.sleep(CONTROL_PAUSE_S)
