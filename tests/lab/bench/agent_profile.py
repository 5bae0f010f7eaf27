"""The part of `make bench` that shows where an agent's processor time goes, by profiler.py."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator, Sequence

from nodeagent.core import paths
from tests.lab.bench import agent_load, native_scripts, time_to_ready, usage
from tests.lab.bench.measurements import Table
from tests.lab.bench.options import Options
from tests.lab.clusters import cluster
from tests.lab.in_machine.profiler import PROFILE
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine

HELPER = "the helper process, for cryptography"


def measure_profile(machines: Sequence[Machine], options: Options) -> Iterator[Table]:
    """Profile the agents of a new cluster, of a join, and at rest."""
    *servers, worker = machines
    table = Table(
        "Where an agent's processor time goes",
        f"In ms, of one agent, until {time_to_ready.AFTER_READY_S} s after it is ready; at rest, "
        "in a minute. The other libraries are mostly the Docker SDK, requests, py-consul, "
        "dnspython and PyYAML. The helper process has what is left of the time of the unit's "
        "cgroup.",
        "",
    )
    time_to_ready.boot(machines)
    for machine in machines:
        cluster.drive(machine, "/srv/profiler")
    for _ in range(options.rounds):
        native_scripts.forget(machines)
        with _profiling(table, dict.fromkeys(servers, "a server of a new cluster")):
            native_scripts.agents_s(servers)
            time.sleep(time_to_ready.AFTER_READY_S)  # it is a part of the measurement
        joining = {worker: "a joining worker", **dict.fromkeys(servers, "a server meanwhile")}
        with _profiling(table, joining):
            native_scripts.agents_s([worker])
            time.sleep(time_to_ready.AFTER_READY_S)  # likewise
        yield table

    time.sleep(agent_load.SETTLE_AFTER_BOOT_S)  # no agent tells that it is at rest
    resting = {worker: "a worker at rest", **dict.fromkeys(servers, "a server at rest")}
    with _profiling(table, resting, scale=60 / options.rest_s):
        time.sleep(options.rest_s)  # it is the measurement
    yield table


@contextlib.contextmanager
def _profiling(table: Table, columns: dict[Machine, str], scale: float = 1.0) -> Iterator[None]:
    """Add what each machine's agent uses in the block to that machine's column."""
    before = {machine: _read_profile(machine) for machine in columns}
    with usage.measuring(list(columns)) as used:
        yield
    for machine, column in columns.items():
        after = _read_profile(machine)
        parts_s = {kind: after[kind] - before[machine].get(kind, 0.0) for kind in after}
        whole_s = used.processor_s[machine.name, usage.AGENTS]
        parts_s[HELPER] = max(whole_s - sum(parts_s.values()), 0.0)
        for kind, part_s in {**parts_s, "all of these": whole_s}.items():
            table.add(kind, column, round(1000 * scale * part_s))


def _read_profile(machine: Machine) -> dict[str, float]:
    """The seconds that the machine's agent has used so far, by kind; none if it does not run."""
    pid = machine.sh(f"systemctl show --value --property MainPID {paths.AGENT_UNIT}")
    if pid == "0":
        return {}
    file = cluster.inside(machine, PROFILE)
    file.unlink(missing_ok=True)
    machine.sh(f"kill -USR1 {pid}")
    wait_until(file.exists, 10, f"the profile of {machine.name}")
    return dict(json.loads(file.read_text("utf-8")))
