"""The parts of `make bench` that count processor time and programs.

The same work takes a fifth more processor time in one minute than in another, on a shared box. So
two releases are not measured in turns: each has a lab, and both do the same thing at the same time.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TypeVar

from tests.lab.bench import agent_load, measurements, native_scripts, time_to_ready, usage
from tests.lab.bench.measurements import Table
from tests.lab.bench.options import Options
from tests.lab.bench.time_to_ready import AFTER_READY_S, Machines
from tests.lab.rig.fixtures import TESTS
from tests.lab.rig.lab import Lab

#: The machines of each release, by the heading of its column. The first three are servers.
Clusters = Mapping[str, Machines]
Result = TypeVar("Result")


def measure_work(lab: Lab, options: Options) -> Iterator[Table]:
    """Count the work of a first boot, a new cluster, a join, a reboot, and many joins at once."""
    old = replace(options, old=options.against)
    table = Table(
        "Processor time and programs",
        f"In seconds, of all machines of a cluster, until {AFTER_READY_S} s after the last one is "
        "ready. The releases run at the same time, so that both meet the same load. The time is "
        "that of each unit's cgroup, so an agent's includes its helper process and the programs "
        "that it starts. Programs are counted as calls of `execve`.",
        old.column("nodeagent"),
        has_rounds=True,
        is_paired=True,
    )
    with _labs(lab, options) as labs:
        for _ in range(options.rounds):
            with _baked_clusters(labs, workers=1) as clusters:
                _count(table, measurements.FIRST_BOOT, clusters, time_to_ready.boot)
                _count_forming(table, clusters)
                _count(table, measurements.REBOOT, clusters, _reboot_server)
            yield table
        with _baked_clusters(labs, options.joiners) as clusters:
            _on_each(clusters, time_to_ready.boot)
            for _ in range(options.rounds):
                _count_forming(table, clusters)
                yield table


def measure_rest(lab: Lab, options: Options) -> Iterator[Table]:
    """Look at what the agents use while nothing happens."""
    table = Table(
        measurements.AT_REST,
        f"One value for each of three servers and a worker, over {options.rest_s:g} s that begin "
        f"{agent_load.SETTLE_AFTER_BOOT_S:g} s after their first boot. The releases run at the "
        "same time. The time includes the programs that an agent starts. Snapshots of the "
        "configuration are taken by another process: theirs is the time of one an hour, and of "
        "the checks once a day.",
        replace(options, old=options.against).column("nodeagent"),
    )
    with _labs(lab, options) as labs, _baked_clusters(labs, workers=1) as clusters:
        _on_each(clusters, time_to_ready.boot)
        time.sleep(agent_load.SETTLE_AFTER_BOOT_S)  # no agent tells that it is at rest
        results = _on_each(clusters, lambda machines: agent_load.at_rest(machines, options.rest_s))
        for column, used in results.items():
            for quantity in (measurements.PROCESSOR_SHARE, "memory, MB", "wake-ups a minute"):
                table.add(quantity, column, *used[quantity])
        snapshots = map(agent_load.snapshots_percent, clusters["nodeagent"])
        table.add("its snapshots, % of one", "nodeagent", *snapshots)
    yield table


@contextlib.contextmanager
def _labs(lab: Lab, options: Options) -> Iterator[list[tuple[Lab, Options]]]:
    """A lab for each release that is measured, with the options for that release."""
    if not options.against:
        yield [(lab, options)]
        return
    with Lab(TESTS.with_name(f"{TESTS.name}old")) as old_lab:
        yield [(lab, options), (old_lab, replace(options, old=options.against))]


@contextlib.contextmanager
def _baked_clusters(labs: list[tuple[Lab, Options]], workers: int) -> Iterator[Clusters]:
    with contextlib.ExitStack() as stack:
        clusters = {}
        for lab, options in labs:
            machines = stack.enter_context(time_to_ready.baked_machines(lab, options, workers))
            clusters[options.column("nodeagent")] = machines
        yield clusters


def _on_each(clusters: Clusters, action: Callable[[Machines], Result]) -> dict[str, Result]:
    """Do this to all clusters at once; return the results by column."""
    with ThreadPoolExecutor(len(clusters)) as pool:
        return dict(zip(clusters, pool.map(action, clusters.values()), strict=True))


def _count_forming(table: Table, clusters: Clusters) -> None:
    """Have the servers form a new cluster, and then the workers join it."""
    _on_each(clusters, native_scripts.forget)
    servers = {column: machines[:3] for column, machines in clusters.items()}
    _count(table, measurements.FRESH, servers, native_scripts.agents_s)
    event = time_to_ready.join_event(next(iter(clusters.values())))
    _count(table, event, clusters, lambda machines: native_scripts.agents_s(machines[3:]))


def _reboot_server(machines: Machines) -> None:
    server = time_to_ready.follower(machines)
    time_to_ready.back_s(time_to_ready.by_agents(), machines, server, time_to_ready.reboot(server))


def _count(
    table: Table, event: str, clusters: Clusters, action: Callable[[Machines], object]
) -> None:
    """Do this to all clusters at once, and add the work of each to its column."""

    def count_one(machines: Machines) -> dict[str, float]:
        with usage.measuring(machines) as used:
            action(machines)
            time.sleep(AFTER_READY_S)  # it is a part of the measurement
        values = {kind: used.total_s(kind) for kind in usage.KINDS}
        if event == time_to_ready.join_event(machines):
            values["the servers' agents alone"] = used.total_s(usage.AGENTS, "server")
        values["programs"] = used.programs.total()
        values["programs of the agents"] = used.programs[usage.AGENTS]
        return values

    for column, values in _on_each(clusters, count_one).items():
        for quantity, value in values.items():
            table.add(f"{event}: {quantity}", column, value)
