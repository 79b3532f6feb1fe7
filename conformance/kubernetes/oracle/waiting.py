"""Waits for conditions."""

import time
from collections.abc import Callable, Sequence

POLL_S = 0.25
# Generous, because only a failure waits this long.
WAIT_MAX_S = 180


class Stalled(Exception):
    """An incident could not go on."""


def remaining(obstacles: Callable[[], Sequence[object]], wait_max_s: float) -> Sequence[object]:
    """Waits until there is no obstacle, and returns those that are left at the deadline."""
    deadline = time.monotonic() + wait_max_s
    while (found := obstacles()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return found


def wait_until(description: str, condition: Callable[[], object]) -> None:
    if remaining(lambda: [] if condition() else [description], WAIT_MAX_S):
        raise Stalled(f"waited {WAIT_MAX_S} s until {description}")


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))
