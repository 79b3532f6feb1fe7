"""Runs the incidents of some seeds on a control plane that oracle.sh has started, and prints one result for each."""

import argparse
import logging
import os
import subprocess
import textwrap
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from .api import Api
from .cluster import Cluster
from .incident import Incident
from .netsy import Netsy, Outcome
from .scenario import Scenario
from .waiting import Stalled, sleep_until

# A recovery must last this long, because a controller may only then delete an object or start a Job.
LASTING_S = 10


class Undone(NamedTuple):
    incident: Incident
    outcome: Outcome
    ended_at: float


def report(result: str, incident: Incident, details: list[str]) -> None:
    text = result + textwrap.indent("".join(f"\n{detail}" for detail in details), " " * 7)
    incident.log(text)
    print(f"{text}\n", end="", flush=True)


def fail(incident: Incident, problems: list[str]) -> None:
    scenario = incident.scenario
    hints = [f"log: {incident.log_file}", f"rerun: SEEDS={scenario.seed} conformance/kubernetes/oracle.sh"]
    report(f"FAIL seed {scenario.seed}: {scenario}", incident, problems + hints)


def fails(incident: Incident, outcome: Outcome) -> bool:
    problems = incident.unexplained(outcome)
    if problems:
        fail(incident, [f"`{outcome.command}` exited with status {outcome.status}, and did not report:", *problems])
    return bool(problems)


def play(incident: Incident) -> Undone | None:
    """Returns None if it has reported a failure."""
    try:
        outcome = incident.run()
        if fails(incident, outcome):
            return None
        incident.request_allocations()
    except (Stalled, OSError, subprocess.TimeoutExpired) as error:
        fail(incident, [str(error)])
        return None
    incident.log("the invariants hold, or the command named the exceptions")
    return Undone(incident, outcome, time.monotonic())


def conclude(undone: Undone) -> None:
    incident, outcome, ended_at = undone
    sleep_until(ended_at + LASTING_S)
    if fails(incident, outcome):
        return
    title = f"ok   seed {incident.scenario.seed}: {incident.scenario}"
    if outcome.status == 0:
        report(f"{title}: recovered", incident, [])
    else:
        named = list(map(str, incident.violations(incident.current())))
        report(f"{title}: needs a manual step", incident, named or ["the command failed, although every invariant holds"])


def exit_on_error(failure: threading.ExceptHookArgs) -> None:
    """Without one of its watches or controllers, the oracle would blame netsy."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", type=Path, required=True, help="for logs and charts")
    parser.add_argument("--port", type=int, required=True, help="the API server's port")
    parser.add_argument("--ca-file", required=True, help="the API server's certificate")
    parser.add_argument("--store", required=True, help="netsy's client URL")
    parser.add_argument("--jobs", type=int, required=True, help="how many incidents run at once")
    parser.add_argument("seeds", type=int, nargs="+")
    options = parser.parse_args()
    logging.basicConfig(filename=options.directory / "oracle.log", level=logging.INFO, format="%(asctime)s %(name)s: %(message)s")
    threading.excepthook = exit_on_error

    scenarios = [Scenario(seed) for seed in options.seeds]
    cluster = Cluster(Api(options.port, options.ca_file), Netsy(options.store), options.directory, scenarios)
    with ThreadPoolExecutor(options.jobs) as pool:
        played = list(pool.map(play, [Incident(cluster, scenario) for scenario in scenarios]))
    with ThreadPoolExecutor(len(scenarios)) as pool:
        list(pool.map(conclude, filter(None, played)))


main()
