"""The parts of `make bench` that measure how soon nodes are ready.

Each call measures one release, on new machines from its baked image. The scripts of
native_scripts.py run on the machines of this tree's release, after its agents.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from dataclasses import dataclass
from pathlib import Path

from nodeagent.agent.reporting import record_timeline
from nodeagent.agent.steps.secrets import admit_workers
from tests.lab.bench import measurements, native_scripts
from tests.lab.bench.measurements import BARE_SCRIPT, SECURED_SCRIPT, Table
from tests.lab.bench.options import Options
from tests.lab.clusters import baked_image, cluster
from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

BACK_S = 240  # the time-out of a cluster's return after reboots and power cuts
AFTER_READY_S = 4  # work follows an event for so long
AT_ONCE = 6  # machines that boot together: more would only wait for the processors
ADMISSION = "of that, the worker waits for its token"

Machines = Sequence[Machine]
#: What happens, to which of a cluster's machines, and the function that does it.
Restart = tuple[str, Callable[[Machines], list[Machine]], Callable[[Machines], float]]


@dataclass(frozen=True)
class Way:
    """One way to make prepared machines a cluster: by hand, or by the agents.

    The last two functions get some machines of the cluster, and the number of all its nodes.
    """

    #: Makes machines as they were before they had a cluster.
    reset: Callable[[Machines], object]
    #: Has machines form or join the cluster; returns how many seconds it took.
    start_s: Callable[[Machines, int], float]
    #: When these machines were ready after a boot, in seconds since the epoch.
    ready_at: Callable[[Machines, int], float | Waiting]


def by_agents(reset: Callable[[Machines], object] = native_scripts.forget) -> Way:
    """The agents' way, on machines that are reset by this function."""
    return Way(
        reset,
        lambda machines, _: native_scripts.agents_s(machines),
        lambda machines, _: native_scripts.ready_at(machines),
    )


def by_script(script: str) -> Way:
    """The way of one of native_scripts.py's scripts."""
    return Way(
        native_scripts.forget_agents,
        lambda machines, _: native_scripts.script_s(machines, script),
        ready_by_script(native_scripts.IS_BACK),
    )


def ready_by_script(script: str) -> Callable[[Machines, int], float | Waiting]:
    """A `Way.ready_at` by a script that waits until its machine is ready, and prints the time."""

    def ready_at(machines: Machines, nodes: int) -> float | Waiting:
        try:
            outputs = cluster.on_all(machines, script, nodes)
        except LabError as error:  # a machine was too early in its boot
            return Waiting(error)
        return max(float(output.split()[-1]) for output in outputs)

    return ready_at


# -- reboots and power cuts


def leader(machines: Machines) -> list[Machine]:
    """The one that leads a native Swarm; none of a classic one."""
    ask = "docker node inspect --format '{{.ManagerStatus.Leader}}' self 2>/dev/null || :"
    return [machine for machine in machines if machine.sh(ask) == "true"]


def follower(machines: Machines) -> list[Machine]:
    """A server that leads neither the Swarm nor Consul, whose elections take a random time."""
    consul_leader = machines[0].sh("curl -s http://127.0.0.1:8500/v1/status/leader")
    others = [each for each in machines[:3] if f"{each.address}:" not in consul_leader]
    swarm_leaders = leader(machines)
    return [machine for machine in others if machine not in swarm_leaders][-1:]


def reboot(machines: Machines) -> float:
    """Reboot them all at once; return when they were told to, in seconds since the epoch."""
    began = time.time()
    with futures.ThreadPoolExecutor(len(machines)) as pool:
        list(pool.map(Machine.reboot, machines))
    return began


def cut_power(machines: Machines) -> float:
    """Cut their power and boot them; return the time of power-on, in seconds since the epoch."""
    for machine in machines:
        machine.kill()
    began = time.time()
    for machine in machines:
        machine.boot()
    return began


SERVER_REBOOTS: Restart = (measurements.REBOOT, follower, reboot)
SERVER_LOSES_POWER: Restart = ("a server loses power", follower, cut_power)
OUTAGES: Sequence[Restart] = (
    ("the Swarm's leader loses power", leader, cut_power),
    ("all reboot", list, reboot),
    ("all lose power", list, cut_power),
)


def back_s(way: Way, machines: Machines, restarted: Machines, began: float) -> float:
    """Wait until the restarted machines are ready; return how long after `began` that was."""
    ready_at = functools.partial(way.ready_at, restarted, len(machines))
    return wait_until(ready_at, BACK_S, "the machines to be back") - began


def measure_restarts(
    way: Way, machines: Machines, restarts: Sequence[Restart]
) -> Iterator[tuple[str, float]]:
    """Yield each event that this cluster can have, and how many seconds later it was ready."""
    for event, choose, restart in restarts:
        restarted = choose(machines)
        if restarted:
            yield event, back_s(way, machines, restarted, restart(restarted))


def measure_forming(way: Way, machines: Machines) -> Iterator[tuple[str, float]]:
    """Make a cluster of the three servers, and have the others join it; yield the seconds."""
    way.reset(machines)
    yield measurements.FRESH, way.start_s(machines[:3], 3)
    time.sleep(AFTER_READY_S)  # no daemon tells that the work which follows has ended
    yield join_event(machines), way.start_s(machines[3:], len(machines))


def join_event(machines: Machines) -> str:
    workers = len(machines) - 3
    return measurements.JOIN if workers == 1 else f"{workers} workers join at once"


# -- the tables, each of which collects the values of a whole run


@functools.cache
def forming_table() -> Table:
    return Table(
        measurements.FORMING,
        "In seconds, from the start of the agents or of a script, on machines whose Engines run. "
        "Both scripts know every address and key beforehand. The secured one sets up TLS, gossip "
        "encryption, ACLs and a token for each worker, and is handed its certificates; the bare "
        "one encrypts nothing. A first boot counts from power-on, of four machines from a baked "
        "image.",
        SECURED_SCRIPT,
        has_rounds=True,
    )


@functools.cache
def returning_table() -> Table:
    return Table(
        measurements.RETURNING,
        "In seconds, from the command to reboot or from power-on, in a cluster of three servers "
        "and a worker. A Swarm that has lost its leader waits for 10 to 20 s before it elects one, "
        "and again if two managers begin at once.",
        BARE_SCRIPT,
        has_rounds=True,
    )


# -- the parts


@dataclass(frozen=True)
class Image:
    """A baked image of one release, and the user-data of its machines by role."""

    directory: Path
    user_data: dict[str, str]


def image_of(lab: Lab, options: Options) -> Image:
    """Return the image of the release that is measured; it is baked once."""
    release = options.release(lab)
    bake = functools.partial(baked_image.bake, lab, release.data, release.commit)
    rootfs = images.rootfs(FLAVOURS["trixie"])
    recipe = [rootfs, release.data["agent"], release.data["consul"]]
    directory = images.stored(f"baked-{release.name}", recipe, bake)
    return Image(directory, release.user_data(agent={}))  # the image has the agent


@contextlib.contextmanager
def baked_machines(lab: Lab, options: Options, workers: int = 1) -> Iterator[list[Machine]]:
    """Three servers and so many workers, switched off. They are destroyed in the end."""
    image = image_of(lab, options)
    addresses = {f"worker{number}": f"10.10.1.{number}" for number in range(1, workers + 1)}
    machines = baked_image.make(lab, image.directory, image.user_data, cluster.SERVERS | addresses)
    try:
        yield machines
    finally:
        for machine in machines:
            machine.destroy()


def baked_fleet(lab: Lab, options: Options) -> contextlib.AbstractContextManager[list[Machine]]:
    return baked_machines(lab, options, options.joiners)


def boot(machines: Machines) -> None:
    """Switch them on, a few at a time, and return when all are ready."""
    for start in range(0, len(machines), AT_ONCE):
        batch = machines[start : start + AT_ONCE]
        for machine in batch:
            machine.boot()
        cluster.wait_ready(batch)


def measure_ready(machines: Machines, options: Options) -> Iterator[Table]:
    """Time a first boot, a fresh cluster, a join, a reboot and a power cut."""
    agents, column = by_agents(), options.column("nodeagent")
    began = time.time()
    boot(machines)
    forming_table().add(measurements.FIRST_BOOT, column, back_s(agents, machines, machines, began))
    forming_table().add(ADMISSION, column, _admission_s(machines[-1]))
    _add_forming(agents, column, machines)
    _add_restarts(agents, column, machines, [SERVER_REBOOTS, SERVER_LOSES_POWER])
    yield from (forming_table(), returning_table())
    if options.old:
        return

    native_scripts.write_script_configs(machines)
    for name, script in native_scripts.SCRIPTS.items():
        _add_forming(by_script(script), name, machines)
    bare = by_script(native_scripts.BARE)  # which has made the last cluster
    _add_restarts(bare, BARE_SCRIPT, machines, [SERVER_REBOOTS, SERVER_LOSES_POWER])
    yield from (forming_table(), returning_table())


def _admission_s(worker: Machine) -> float:
    """How long the step `access` has waited in this boot, by the worker's timeline."""
    boot = record_timeline.parse(worker.sh("nodeagent timeline --json"))[-1]
    waits = [phase for phase in boot.steps[admit_workers.STEP.name] if phase.state == "waiting"]
    return sum((phase.ended_s or boot.last_s) - phase.began_s for phase in waits)


def measure_outages(machines: Machines, options: Options) -> Iterator[Table]:
    """Measure the return from events after which the Swarm has to elect a leader."""
    boot(machines)
    _add_restarts(by_agents(), options.column("nodeagent"), machines, OUTAGES)
    if not options.old:
        native_scripts.write_script_configs(machines)
        native_scripts.forget_agents(machines)
        native_scripts.script_s(machines, native_scripts.BARE)
        _add_restarts(by_script(native_scripts.BARE), BARE_SCRIPT, machines, OUTAGES)
    yield returning_table()


def measure_fleet(machines: Machines, options: Options) -> Iterator[Table]:
    """Have many workers join at once."""
    boot(machines)
    for _ in range(options.rounds):
        _add_forming(by_agents(), options.column("nodeagent"), machines)
    yield forming_table()
    if not options.old:
        native_scripts.write_script_configs(machines)
        for _ in range(options.rounds):
            _add_forming(by_script(native_scripts.SECURED), SECURED_SCRIPT, machines)
        yield forming_table()


def _add_forming(way: Way, column: str, machines: Machines) -> None:
    for event, seconds in measure_forming(way, machines):
        forming_table().add(event, column, seconds)


def _add_restarts(way: Way, column: str, machines: Machines, restarts: Sequence[Restart]) -> None:
    for event, seconds in measure_restarts(way, machines, restarts):
        returning_table().add(event, column, seconds)
