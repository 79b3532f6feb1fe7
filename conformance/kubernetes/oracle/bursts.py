"""Keeps the deletes of concurrent incidents apart where netsy would join them into one deletion."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from .waiting import sleep_until

# Losses that are at most 5 s apart are one deletion.
GAP_S = 5.5


class Bursts:
    def __init__(self) -> None:
        self.turnstile = threading.Lock()
        self.changed = threading.Condition()
        self.deleting = 0
        self.quiet_at = 0.0

    def note_delete(self) -> None:
        self.quiet_at = time.monotonic() + GAP_S

    @contextmanager
    def shared(self) -> Iterator[None]:
        """For deletes that nobody looks up in the history of the whole cluster."""
        with self.turnstile, self.changed:
            self.deleting += 1
        try:
            yield
        finally:
            with self.changed:
                self.deleting -= 1
                self.note_delete()
                self.changed.notify_all()

    @contextmanager
    def alone(self) -> Iterator[None]:
        """For deletes with a gap before and after them in the whole cluster. The caller does not wait for the second gap."""
        self.turnstile.acquire()
        try:
            with self.changed:
                self.changed.wait_for(lambda: self.deleting == 0)
            while time.monotonic() < self.quiet_at:
                sleep_until(self.quiet_at)
            yield
        finally:
            threading.Timer(GAP_S, self.turnstile.release).start()
