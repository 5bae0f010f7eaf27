"""An Engine option is changed in all specs at once, and the Engines restart one at a time."""

from __future__ import annotations

import itertools
import json
import re
from concurrent.futures import ThreadPoolExecutor

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

TWENTY = "\nengine: {log: {max_size: 20m}}\n"


def set_spec(machines: list[Machine], text: str) -> None:
    """Give all nodes this spec in the same moment, and have them read it."""

    def one(machine: Machine) -> None:
        old = machine.read(str(paths.SPEC)).replace(TWENTY, "")
        machine.write(str(paths.SPEC), old + text)
        machine.sh("systemctl restart nodeagent", timeout_s=60)

    with ThreadPoolExecutor(len(machines)) as pool:
        list(pool.map(one, machines))


def has_size(machine: Machine, size: str) -> bool:
    options = json.loads(machine.read(str(paths.DAEMON_JSON)))
    return bool(options["log-opts"]["max-size"] == size)


def wait_applied(machines: list[Machine], size: str) -> None:
    def applied() -> bool | Waiting:
        said = {machine.name: cluster.status(machine) for machine in machines}
        late = {
            name: status.get("sentence")
            for name, status in said.items()
            if status.get("state") != "ready"
            or status["steps"]["restart"]["sentence"] != "no restart of the Engine is due"
        }
        if late:  # perhaps not even on
            return Waiting(json.dumps(late))
        wrong = [machine.name for machine in machines if not has_size(machine, size)]
        return Waiting(wrong) if wrong else True

    wait_until(applied, 300, "all Engines to have the new option")


def outages(machine: Machine, since: float) -> list[tuple[float, float]]:
    """When its Engine was away, by the clock that all machines share, from the journal."""
    lines = machine.sh("journalctl -b -u docker.service -o short-monotonic --no-pager").splitlines()
    found, stopped = [], None
    for line in lines:
        match = re.match(r"\[ *([0-9.]+)\] \S+ systemd\[1\]: (Stopping|Started) docker", line)
        if not match or float(match.group(1)) < since:
            continue
        if match.group(2) == "Stopping":
            stopped = float(match.group(1))
        elif stopped is not None:
            found.append((stopped, float(match.group(1))))
            stopped = None
    assert stopped is None, f"{machine.name}'s Engine did not come back"
    return found


def assert_one_at_a_time(machines: list[Machine], since: float) -> list[tuple[float, float, str]]:
    found = sorted(
        (begin, end, machine.name) for machine in machines for begin, end in outages(machine, since)
    )
    for (_, end, one), (begin, _, other) in itertools.pairwise(found):
        assert end < begin, f"{one} and {other} were away at the same time: {found}"
    return found
