"""How soon nodes are ready and what they cost, on machines booted for it: `make bench`.

Each of the `PARTS` measures on machines of its kind, and fills some tables. These go into
docs/bench.json and docs/bench.md, where what was not measured now stays as it was. With `--old`,
the parts that can are also measured on machines that have had nothing but that release.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tests.lab.bench import (
    agent_load,
    agent_profile,
    classic_scripts,
    first_boot,
    measurements,
    processor_time,
    thousand_workers,
    time_to_ready,
)
from tests.lab.bench.measurements import Table, save
from tests.lab.bench.options import Options
from tests.lab.bench.time_to_ready import Way
from tests.lab.clusters import cluster
from tests.lab.clusters.classic_cluster import IS_REAL, classic_file
from tests.lab.rig import images
from tests.lab.rig.droplet import Region
from tests.lab.rig.fixtures import TESTS
from tests.lab.rig.host import LabError
from tests.lab.rig.lab import Lab, Machine

FOUR = {**cluster.SERVERS, **cluster.WORKERS}
VERBS = ("--help", "status", "plan", "diagnose")
CONTAINERS = 200
LOAD_SAMPLES = 20


# -- time to ready; time_to_ready.py has that of a native Swarm


def compare(
    table: Table, ways: Mapping[str, Way], machines: Sequence[Machine], rounds: int
) -> Iterator[Table]:
    """Measure each way as often, alternately, and yield the table after each value.

    The ways' names are the columns.
    """
    restarts = (
        time_to_ready.SERVER_REBOOTS,
        time_to_ready.SERVER_LOSES_POWER,
        *time_to_ready.OUTAGES,
    )
    for _, (name, way) in itertools.product(range(rounds), ways.items()):
        forming = time_to_ready.measure_forming(way, machines)
        returning = time_to_ready.measure_restarts(way, machines, restarts)
        for event, seconds in itertools.chain(forming, returning):
            table.add(event, name, seconds)
            yield table


def measure_classic(machines: Sequence[Machine], options: Options) -> Iterator[Table]:
    """Compare the agents with two scripts that make a classic Swarm; see classic_scripts.py."""
    table = Table(
        "Time to ready, classic Swarm",
        "In seconds, as for a native Swarm, with Engines of 20.10.5. The article's order is that "
        "of *Toward a Production-Ready Docker Swarm Cluster with Consul*, on all machines at once. "
        "Managers: " + ("Swarm 1.2.9." if IS_REAL else "a stand-in for Swarm 1.2.9."),
        "by hand",
    )
    # One after the other: `classic.prepare` makes machines on which no agent can work any more.
    yield from compare(
        table,
        {"nodeagent": time_to_ready.by_agents(classic_scripts.forget)},
        machines,
        options.rounds,
    )
    classic_scripts.prepare(machines)
    ready_at = time_to_ready.ready_by_script(classic_scripts.IS_BACK)
    ways = {
        "by hand": Way(classic_scripts.reset, classic_scripts.floor_s, ready_at),
        "article's order": Way(classic_scripts.reset, classic_scripts.article_s, ready_at),
    }
    yield from compare(table, ways, machines, options.rounds)


def measure_boot(lab: Lab, options: Options) -> Iterator[Table]:
    """Boot machines of each kind with both releases, and draw the last round."""
    table = Table(
        "From power-on to the first container",
        "In seconds. An image boots as a cluster of one, on one emulated processor. Downloads take "
        "no time. "
        "[What waits for what](bench.svg).",
        "nodeagent",
        has_rounds=True,
    )
    region = Region(lab)
    columns, compared = [], []
    for old in dict.fromkeys((options.against, "")):
        own = replace(options, old=old)
        columns.append(own.column("nodeagent"))
        compared.append(own.release(lab))
    pictured = {}
    for _, kind in itertools.product(range(options.boots), options.kinds):
        if kind in first_boot.IMAGES:
            boots = first_boot.of_droplets(kind, region, compared)
        else:
            boots = [first_boot.of_cluster(kind, lab, release) for release in compared]
        for column, release, boot in zip(columns, compared, boots, strict=True):
            table.add(f"{kind}: ready", column, boot.ready_s)
            if boot.container_s:
                table.add(f"{kind}: container", column, boot.ready_s + boot.container_s)
            pictured[kind, "now" if release.name == "now" else f"before ({release.name})"] = boot
        first_boot.draw(pictured)
        yield table


# -- at rest, and many at once


def measure_memory(machines: Sequence[Machine], options: Options) -> Iterator[Table]:
    """Look at what a node has in memory for being one, on the only machine of the box."""
    [machine] = machines
    table = Table(
        measurements.MEMORY,
        "In MB, of a cluster of one server at rest, the only machine on the box, so that it shares "
        "nothing with others (Pss). Your own Engine and containerd come on top.",
        "nodeagent",
    )
    time.sleep(agent_load.SETTLE_S)  # no agent tells that it is at rest
    parts = agent_load.memory_parts(machine)
    for program, size in {**parts, measurements.ALL_PROGRAMS: sum(parts.values())}.items():
        table.add(program, options.column("nodeagent"), size)
    yield table


#: Creates services that run nothing, each with a secret of its own; $1 is the first, $2 the last.
SERVICES = """for n in $(seq $1 $2); do
    head -c 1000 /dev/urandom | docker secret create s$n - >/dev/null
    docker service create -qd --name s$n --replicas 0 --secret s$n --no-resolve-image none
done"""
#: Prints what a backup takes: seconds, those of a processor, MiB of memory and KiB of the disk.
TIMED_BACKUP = """import os, subprocess, time
began = time.monotonic()
taking = subprocess.Popen(["nodeagent", "backup", "--now"], stdout=subprocess.PIPE, text=True)
size = os.stat(taking.stdout.read().strip()).st_size
usage = os.wait4(taking.pid, 0)[2]
print(time.monotonic() - began, usage.ru_utime + usage.ru_stime)
print(usage.ru_maxrss / 1024, size / 1024)
"""


def measure_backups(machines: Sequence[Machine], options: Options) -> Iterator[Table]:
    """Take backups of a Swarm that grows."""
    server = machines[0]
    table = Table(
        "A backup",
        "Of `nodeagent backup --now` on a server, while the other nodes copy the one before. Each "
        "service has a secret of 1,000 random bytes. Consul's and the Engine's part is not counted."
        " Between two backups there is no process for them.",
        "1 service",
    )
    quantities = ("time, s", "processor, s", "memory, MB", "file, KiB")
    for first, last, column in ((1, 1, "1 service"), (2, 300, "300 services")):
        server.sh(f"set -- {first} {last}\n{SERVICES}", timeout_s=600)
        for _ in range(options.rounds):
            said = server.run("python3", "-c", TIMED_BACKUP, timeout_s=120).stdout
            for quantity, value in zip(quantities, said.split(), strict=True):
                table.add(quantity, column, float(value))
        yield table
    time.sleep(agent_load.SETTLE_S)  # no agent tells that it is at rest
    between = agent_load.at_rest(machines, options.rest_s)
    for quantity in ("memory, MB", "processor, % of one"):
        table.add(f"each agent between two: {quantity}", column, *between[quantity])
    yield table
    server.sh("docker service rm $(docker service ls -q)", timeout_s=600)
    server.sh("docker secret rm $(docker secret ls -q)", timeout_s=600)


def measure_services(machines: Sequence[Machine], options: Options) -> Iterator[Table]:
    """Look at one worker without containers, and with many that are services in Consul."""
    worker = machines[-1]
    table = Table(
        f"A worker with {CONTAINERS} containers in Consul",
        "Each publishes a port, which Consul checks every 30 s. Nothing starts or stops meanwhile.",
        "none",
    )
    archive = worker.lab.serve(images.box_archive())
    worker.sh(f"curl -sSf {archive} | docker load", timeout_s=60)
    agent_load.count([worker])
    worker.sh("systemctl restart nodeagent")
    cluster.wait_ready([worker])
    for column in ("none", f"{CONTAINERS} containers"):
        if column != "none":
            worker.sh(
                f"seq {CONTAINERS} | xargs -P 4 -I @ docker run --detach --publish 80 "
                f"{cluster.BOX_IMAGE} httpd -f -p 80 >/dev/null",
                timeout_s=600,
            )
        time.sleep(agent_load.SETTLE_S)  # no agent tells that it is at rest
        pid = cluster.consul_pid(worker)
        before_s = agent_load.processor_s(worker, pid)
        for quantity, values in agent_load.at_rest([worker], options.rest_s).items():
            table.add(quantity, column, *values)
        used_s = agent_load.processor_s(worker, pid) - before_s
        table.add("Consul's processor, % of one", column, 100 * used_s / options.rest_s)
        yield table
    worker.sh("docker rm --force $(docker ps --quiet) >/dev/null", timeout_s=600)
    worker.sh(cluster.DRIVE_NO_MORE)
    cluster.wait_ready([worker])


def measure_thousand(machines: Sequence[Machine], options: Options) -> Iterator[Table]:
    """Have three servers look after more and more workers, most of which are not there."""
    *servers, worker = machines
    table = Table(
        "Three servers and many workers",
        "The servers are real, and share the box's processors. Real agents' requests at rest, and "
        "those from a boot until the node is ready, are replayed for workers that are not there: "
        "these do not gossip, and are in no Swarm.",
        f"{min(options.workers)} workers",
    )
    record = thousand_workers.record(worker)
    print(f"  asked of the servers: {len(record.start)} at a start, {len(record.minute)} a minute")
    for count, quantity, values in thousand_workers.measure(
        servers, worker, options.workers, options.rest_s, record
    ):
        table.add(quantity, f"{count} workers", *values)
    yield table


# -- commands


def measure_commands(machines: Sequence[Machine], options: Options) -> Iterator[Table]:
    """Time commands that people type, with their files in the page cache and without."""
    table = Table(
        "Commands on a ready server",
        "In seconds. Cold: nothing of the program and of Python is in the page cache, but for what "
        "the running agent has mapped.",
        "warm",
    )
    machine = machines[0]
    cluster.install_driver(machine, "/srv/stopwatch")
    if not options.old:
        machine.sh("nodeagent changes --record-baseline", timeout_s=120)  # so diagnose does all

    for command in ("python3 -c pass", *(f"nodeagent {verb}" for verb in VERBS)):
        for cache in ("warm", "cold"):  # the page cache
            stopwatch = ("/srv/stopwatch", cache, str(3 * options.rounds), *command.split())
            output = machine.run(*stopwatch, timeout_s=120).stdout
            table.add(f"`{command}`", options.column(cache), *map(float, output.split()))
            yield table


# -- the parts, and the machines they are measured on


@contextlib.contextmanager
def one_alone(lab: Lab, options: Options) -> Iterator[list[Machine]]:
    [(name, address), *_] = cluster.SERVERS.items()
    data = options.cluster_file(lab, servers=1, join=[address])
    with cluster.ready(cluster.make(lab, data, {name: address})) as machines:
        yield machines


@contextlib.contextmanager
def native_four(lab: Lab, options: Options) -> Iterator[list[Machine]]:
    with cluster.ready(cluster.make(lab, options.cluster_file(lab), FOUR)) as machines:
        yield machines


@contextlib.contextmanager
def classic_four(lab: Lab, _: Options) -> Iterator[list[Machine]]:
    with cluster.ready(cluster.make(lab, classic_file(lab), FOUR, flavour="classic")) as machines:
        yield machines


@contextlib.contextmanager
def for_thousand(lab: Lab, _: Options) -> Iterator[list[Machine]]:
    with thousand_workers.booted(lab) as machines:
        yield machines


def no_machines(lab: Lab, _: Options) -> AbstractContextManager[Lab]:
    return contextlib.nullcontext(lab)


@dataclass(frozen=True)
class Part:
    """What is measured together, and on which machines.

    `measure` yields a table whenever it has more values, so that a run that fails has saved some.
    """

    booted: Callable[[Lab, Options], AbstractContextManager[Any]]
    measure: Callable[[Any, Options], Iterator[Table]]  # gets what `booted` gives
    has_old: bool = True  # it is run again for an old release
    is_in_turns: bool = False  # in each round, it is run for each release on new machines


#: Parts that follow each other and need the same machines share them.
PARTS: Mapping[str, Part] = {
    "ready": Part(time_to_ready.baked_machines, time_to_ready.measure_ready, is_in_turns=True),
    "outages": Part(time_to_ready.baked_machines, time_to_ready.measure_outages, is_in_turns=True),
    "fleet": Part(time_to_ready.baked_fleet, time_to_ready.measure_fleet),
    "work": Part(no_machines, processor_time.measure_work, has_old=False),
    "profile": Part(time_to_ready.baked_machines, agent_profile.measure_profile, has_old=False),
    "rest": Part(no_machines, processor_time.measure_rest, has_old=False),
    "memory": Part(one_alone, measure_memory),
    "services": Part(native_four, measure_services, has_old=False),
    "backups": Part(native_four, measure_backups, has_old=False),
    "commands": Part(native_four, measure_commands),
    "boot": Part(no_machines, measure_boot, has_old=False),
    "classic": Part(classic_four, measure_classic, has_old=False),
    "thousand": Part(for_thousand, measure_thousand, has_old=False),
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


def measure(lab: Lab, names: Sequence[str], options: Options) -> None:
    """Measure these parts, which need the same machines, and save what comes."""
    if not names:
        return
    busy = others_at_work()
    with PARTS[names[0]].booted(lab, options) as machines:
        for name in names:
            print(f"{options.column(name)}:", flush=True)
            for table in PARTS[name].measure(machines, options):
                save(table, busy)


def measure_releases(lab: Lab, names: Sequence[str], options: Options) -> None:
    """Measure these parts, which need the same machines, with this tree and the old release."""
    rounds = options.rounds if PARTS[names[0]].is_in_turns else 1
    for _ in range(rounds):
        measure(lab, names, options)
        if options.against:
            old_names = [name for name in names if PARTS[name].has_old]
            measure(lab, old_names, replace(options, old=options.against))


def shared_machines(name: str) -> object:
    """What parts that share their machines have in common."""
    return name if PARTS[name].is_in_turns else PARTS[name].booted


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.bench", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}")
    parser.add_argument("--rounds", type=int, default=2, help="of what is timed")
    parser.add_argument("--boots", type=int, default=2, help="rounds of the part boot")
    parser.add_argument(
        "--kinds", nargs="+", choices=first_boot.KINDS, default=first_boot.KINDS, help="to boot"
    )
    parser.add_argument("--rest-s", type=float, default=300, help="how long to look at rest")
    parser.add_argument("--joiners", type=int, default=10, help="workers in the part fleet")
    parser.add_argument(
        "--workers", type=int, nargs="+", default=[10, 100, 1000], help="in the part thousand"
    )
    parser.add_argument(
        "--old", default="", metavar="COMMIT", help="measure its release, too, where that can be"
    )
    args = parser.parse_args()
    if unknown := set(args.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    options = Options(
        args.rounds,
        args.rest_s,
        args.joiners,
        args.workers,
        against=args.old,
        boots=args.boots,
        kinds=args.kinds,
    )
    chosen = args.parts or PARTS
    try:
        with Lab(TESTS) as lab:
            for _, names in itertools.groupby(chosen, shared_machines):
                measure_releases(lab, tuple(names), options)
    except LabError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
