"""What an owner waits for and what nodes cost, on machines booted for it: `make bench`.

Each part fills tables of docs/bench.json and docs/benchmarks.md. Other tables stay as they were.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.lab.bench import (
    agent_load,
    beside_compose,
    daily,
    edit_to_answer,
    measurements,
    owner_waits,
    thousand_workers,
)
from tests.lab.bench.measurements import Table
from tests.lab.clusters import cluster
from tests.lab.rig.fixtures import TESTS
from tests.lab.rig.host import LabError, run
from tests.lab.rig.lab import Lab

LOAD_SAMPLES = 20


@dataclass(frozen=True)
class Options:
    """See `main`."""

    parts: list[str]
    rounds: int | None
    delay_ms: list[int]
    rest_s: float
    workers: list[int]
    rows: list[str]
    sizes: list[str]
    services: int
    limit_s: float
    image_mb: int


def measure_daily(lab: Lab, options: Options) -> Iterator[Table]:
    selection = daily.Selection(
        rows=options.rows,
        sizes=options.sizes,
        delay_ms=options.delay_ms,
        rounds=options.rounds,
        services=options.services,
        deadline=time.monotonic() + options.limit_s,
    )
    return daily.measure(lab, selection)


def measure_edit(lab: Lab, options: Options) -> Iterator[Table]:
    return edit_to_answer.measure(lab, options.image_mb, options.delay_ms, options.rounds)


def measure_release(lab: Lab, options: Options) -> Iterator[Table]:
    return beside_compose.measure(lab, options.rounds or 1)


def measure_waits(lab: Lab, options: Options) -> Iterator[Table]:
    rounds = 1 if options.rounds is None else options.rounds
    with owner_waits.prepared(lab) as made:
        for delay_ms in options.delay_ms:
            yield from owner_waits.measure(lab, made, delay_ms, rounds)


def measure_memory(lab: Lab, _: Options) -> Iterator[Table]:
    """Look at what a node has in memory for being one, on the only machine of the box."""
    table = Table(
        "Memory of a node",
        "In MB (Pss), for an idle cluster with one server. Docker and containerd are not included.",
    )
    [(name, address), *_others] = cluster.SERVERS.items()
    file = cluster.cluster_file(lab, servers=1, join=[address])
    with cluster.ready(cluster.make(lab, file, {name: address})) as [machine]:
        time.sleep(agent_load.SETTLE_S)  # no agent tells that it is at rest
        parts = agent_load.memory_parts(machine)
    for program, size in {**parts, "both": sum(parts.values())}.items():
        table.add(program, "nodeagent", size)
    yield table


def measure_rest(lab: Lab, options: Options) -> Iterator[Table]:
    """Look at what the agents use while nothing happens."""
    table = Table(
        "An agent at rest",
        f"For each agent of three servers and a worker, over {options.rest_s:g} s. Memory is RSS, "
        "and processor time includes the programs that the agent starts.",
    )
    nodes = {**cluster.SERVERS, **cluster.WORKERS}
    with cluster.ready(cluster.make(lab, cluster.cluster_file(lab), nodes)) as machines:
        time.sleep(agent_load.SETTLE_AFTER_BOOT_S)  # no agent tells that it is at rest
        for quantity, values in agent_load.at_rest(machines, options.rest_s).items():
            table.add(quantity, "nodeagent", *values)
    yield table


def measure_thousand(lab: Lab, options: Options) -> Iterator[Table]:
    """Have three servers look after more and more workers, most of which are not there."""
    table = Table(
        "Three servers and many workers",
        "The servers are real, and the workers are simulated by replaying a real agent's requests, "
        "both while it is idle and from boot until the node is ready. The simulated workers do not "
        "gossip and are not in a Swarm. Each of them watches the key that is written.",
    )
    with thousand_workers.booted(lab) as (*servers, worker):
        record = thousand_workers.record(worker)
        for count, quantity, values in thousand_workers.measure(
            servers, worker, options.workers, options.rest_s, record
        ):
            table.add(quantity, f"{count} workers", *values)
            yield table


#: Each yields a table whenever it has more values, so that a run that is cut short has saved some.
PARTS: Mapping[str, Callable[[Lab, Options], Iterator[Table]]] = {
    "daily": measure_daily,
    "edit": measure_edit,
    "release": measure_release,
    "waits": measure_waits,
    "memory": measure_memory,
    "rest": measure_rest,
    "thousand": measure_thousand,
}


def others_at_work() -> float:
    """How many other threads want a processor, as the mean of a second.

    The kernel's load average would count the machines of the part before, minutes after their end.
    Its other figure is that of an instant, so samples are spread over the second: nothing is waited
    for here.
    """
    counts = []
    for _ in range(LOAD_SAMPLES):
        time.sleep(1 / LOAD_SAMPLES)  # the interval of the measurement
        running, _ = Path("/proc/loadavg").read_text("ascii").split()[3].split("/")
        counts.append(int(running) - 1)
    return statistics.mean(counts)


def conditions() -> str:
    """The sentence that says when and on what a part is measured."""
    commit = run("git", "rev-parse", "--short=8", "HEAD", cwd=cluster.PROJECT).stdout.strip()
    return (
        f"Measured on {time.strftime('%Y-%m-%d')} with commit {commit}, on {os.cpu_count()} "
        f"processors with a load of {others_at_work():.1f} before."
    )


def measure(lab: Lab, options: Options) -> list[Table]:
    """Measure the parts, save each value as it comes, and return the tables."""
    measured = {}
    for name in options.parts or PARTS:
        before = conditions()
        for table in PARTS[name](lab, options):
            table.conditions = before
            measured[table.title] = table
            measurements.save(measurements.with_table(measurements.load(), table))
    return list(measured.values())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.bench", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}")
    parser.add_argument(
        "--rounds", type=int, help="of daily, edit, release and waits; 0: only build"
    )
    parser.add_argument(
        "--delay-ms", type=int, nargs="+", default=[0, 50], help="round trips of links"
    )
    for option, choices in (("--rows", daily.ROW_KEYS), ("--sizes", daily.SIZES)):
        parser.add_argument(option, nargs="+", choices=choices, default=choices, help="of daily")
    parser.add_argument("--services", type=int, default=200, help="of daily's large cluster")
    parser.add_argument("--limit-s", type=float, default=810, help="after which daily stops")
    parser.add_argument("--image-mb", type=int, default=500, help="in the part edit")
    parser.add_argument("--rest-s", type=float, default=120, help="how long to look at rest")
    parser.add_argument(
        "--workers", type=int, nargs="+", default=[10, 100, 1000], help="in the part thousand"
    )
    options = Options(**vars(parser.parse_args()))
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    try:
        with Lab(TESTS) as lab:
            tables = measure(lab, options)
    except LabError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    print("", *map(measurements.section, tables), sep="\n")
    return 1 if any(table.failures for table in tables) else 0


if __name__ == "__main__":
    sys.exit(main())
