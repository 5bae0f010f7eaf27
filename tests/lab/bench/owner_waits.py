"""What an owner waits for: four machines without Docker become a Swarm, and are then managed.

A script, Ansible and this tree take turns, each on new machines. A time counts
only if the command has succeeded and has had its effect.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil
import yaml

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.lab.bench import bare_swarm
from tests.lab.bench.measurements import WAITS, Table, link_name
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid
from tests.lab.rig import images
from tests.lab.rig.host import LabError, Waiting, run, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import debian_archive, delayed_link, repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

SCRIPT, ANSIBLE, THIS_TREE = COLUMNS = ("script", "Ansible", "nodeagent")
BOOTSTRAP = "`bootstrap`"
BEFORE_APT = "`bootstrap`: until apt has begun on all machines"
AFTER_APT = "`bootstrap`: after apt has ended on all"
PUSH_WITH_RESTART = "`push` that restarts Docker"
PUSH_WITHOUT_RESTART = "`push` without a restart"
ROUND_TRIP = "a round trip to a machine, in ms"
ROWS = (BOOTSTRAP, BEFORE_APT, AFTER_APT, PUSH_WITH_RESTART, PUSH_WITHOUT_RESTART, ROUND_TRIP)
RATIOS = ((THIS_TREE, SCRIPT), (THIS_TREE, ANSIBLE))
PUSH = "nodeagent push demo"
#: Prints the milliseconds in which a machine refuses a connection to a closed port, five times.
TIME_ROUND_TRIPS = f"""python3 -c '
import socket, time
for _ in range(5):
    began = time.monotonic()
    socket.socket().connect_ex(("{bare_swarm.FIRST_MANAGER}", 9))
    print(1000 * (time.monotonic() - began))
'"""
APT_BEGAN, APT_ENDED = "/run/apt-began", "/run/apt-ended"
#: With these hooks apt writes down its times, whoever runs it. All machines have the box's clock.
APT_HOOKS = f"""APT::Update::Pre-Invoke {{ "date +%s.%N >>{APT_BEGAN}"; }};
DPkg::Post-Invoke {{ "date +%s.%N >>{APT_ENDED}"; }};
"""
Measured = Iterator[tuple[str, float]]  # rows, each with a value


class Timing(NamedTuple):
    """What a command has taken."""

    clock_s: float
    processor_s: float  # of the whole box: the laptop and all machines

    def rows(self, row: str) -> Measured:
        yield row, self.clock_s
        yield f"{row}: processor time", self.processor_s


@dataclass(frozen=True)
class Prepared:
    """What is downloaded, built and installed before anything is timed."""

    layer: Path  # of machines without Docker
    ansible_python: Path
    program: Path  # nodeagent's file
    environment: Mapping[str, str]  # of the laptop


@contextlib.contextmanager
def prepared(lab: Lab) -> Iterator[Prepared]:
    debian_archive.serve_archive(lab)
    for package in (lab.http_root / "debian").rglob("*.deb"):
        package.read_bytes()  # into the page cache, or the first arm would wait for the disk
    program = cluster.release()
    with tempfile.TemporaryDirectory() as unpacked:
        # With a checkout in PYTHONPATH, the file of any release would run that checkout's code.
        environment = {"SHIV_ROOT": unpacked, "PYTHONPATH": "", "PYTHONDONTWRITEBYTECODE": ""}
        run(sys.executable, program, "--version", env={**os.environ, **environment})
        run(sys.executable, "-m", "compileall", "-qq", "-j0", unpacked, timeout_s=300)  # as by pip
        layer = debian_archive.layer_without_engine(lab)
        yield Prepared(layer, bare_swarm.ansible_python(), program, environment)


def measure(lab: Lab, made: Prepared, round_trip_ms: int, rounds: int) -> Iterator[Table]:
    """Give each column its turn in each round, and yield the table after each value.

    A turn that fails is noted in the table, and the next one follows.
    """
    table = Table(f"{WAITS}, {link_name(round_trip_ms)}", "In seconds.")
    table.rows = {row: {} for row in ROWS}
    with delayed_link.laptop_network(lab, round_trip_ms) as network:
        for _, column in itertools.product(range(rounds), COLUMNS):
            try:
                for row, value in _turn(lab, made, network, column, round_trip_ms):
                    table.add(row, column, value)
                    if row == BOOTSTRAP:
                        table.add_ratios(row, RATIOS)
                    yield table
            except LabError as error:
                print(error, file=sys.stderr)
                table.failures.append(f"{column}: {str(error).splitlines()[0]}")
                yield table


def _turn(lab: Lab, made: Prepared, network: Path, column: str, round_trip_ms: int) -> Measured:
    """Boot four machines for a new laptop, and measure what this column has."""
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        key = make_laptop(home)
        # Ansible's virtual environment has no wrapper such as pyenv's before its Python either.
        (home / "bin/python3").symlink_to(Path(sys.executable).resolve())
        laptop = Laptop(lab, home, made.environment, network=network)
        with _booted(lab, made.layer, key) as machines:
            yield ROUND_TRIP, _round_trip_ms(laptop, round_trip_ms)
            if column == SCRIPT:
                yield from _bootstrap(laptop, machines, bare_swarm.SCRIPT)
            elif column == ANSIBLE:
                yield from _by_ansible(laptop, machines, made.ansible_python)
            else:
                yield from _by_nodeagent(laptop, machines, made.program)


@contextlib.contextmanager
def _booted(lab: Lab, layer: Path, key: str) -> Iterator[list[Machine]]:
    with contextlib.ExitStack() as undo:
        machines = []
        for name, address in bare_swarm.NODES.items():
            machine = lab.machine(name, address=address, layers=[layer])
            undo.callback(machine.destroy)
            let_in(machine, None, key)
            machine.write("/etc/apt/apt.conf.d/99bench", APT_HOOKS)
            machine.boot()
            machines.append(machine)
        for machine in machines:
            machine.wait_booted(300)
        yield machines


def _round_trip_ms(laptop: Laptop, least_ms: int) -> float:
    lines = laptop.must(TIME_ROUND_TRIPS).splitlines()[:-1]
    measured_ms = [float(line) for line in lines]
    _require(min(measured_ms) >= least_ms, f"the link has less delay than {least_ms} ms")
    return statistics.median(measured_ms)


def _by_ansible(laptop: Laptop, machines: list[Machine], python: Path) -> Measured:
    (laptop.home / "hosts").write_text(bare_swarm.INVENTORY, "utf-8")
    (laptop.home / "swarm.yaml").write_text(bare_swarm.PLAYBOOK, "utf-8")
    # In a home of its own, it finds no connection to the machines of an earlier turn.
    settings = f"ANSIBLE_PIPELINING=1 ANSIBLE_HOME={laptop.home}/ansible"
    command = f"{settings} {python} -m ansible playbook -i hosts swarm.yaml"
    yield from _bootstrap(laptop, machines, command)


def _by_nodeagent(laptop: Laptop, machines: list[Machine], program: Path) -> Measured:
    (laptop.home / "bin/nodeagent").symlink_to(program)
    lines = [f"{machine.name} {machine.address}\n" for machine in machines]
    (laptop.home / "machines.txt").write_text("".join(lines), "utf-8")
    repositories.choose_debians_engine(laptop.home / "demo")
    _add_settings(laptop, {"consul": _place_consul_image(machines[0])})
    laptop.must("nodeagent --version")
    yield from _bootstrap(laptop, machines, "nodeagent bootstrap demo machines.txt")
    yield from _pushes(laptop, machines)


def _pushes(laptop: Laptop, machines: list[Machine]) -> Measured:
    """Push a setting that restarts nothing, and then one that restarts each Engine."""
    engines = [engine_pid(machine) for machine in machines]
    _add_settings(laptop, {"backups": {"every": "15m"}})
    timing = _timed(laptop, PUSH)
    for machine, engine in zip(machines, engines, strict=True):
        _require(engine_pid(machine) == engine, f"Docker has restarted on {machine.name}")
        if machine.name.startswith("server"):
            _require("15m" in machine.read(str(paths.SPEC)), f"{machine.name} has its old spec")
    yield from timing.rows(PUSH_WITHOUT_RESTART)

    laptop.must("sed -i '/^engine:/a\\  log: {max_file: 4}' demo/cluster.yaml")
    timing = _timed(laptop, PUSH)
    for machine, engine in zip(machines, engines, strict=True):
        options = json.loads(machine.read(str(paths.DAEMON_JSON)))
        _require(options["log-opts"]["max-file"] == "4", f"{machine.name} lacks the option")
        _require(engine_pid(machine) != engine, f"Docker has not restarted on {machine.name}")
    _wait_swarm(machines[0])
    yield from timing.rows(PUSH_WITH_RESTART)


def _place_consul_image(server: Machine) -> dict[str, str]:
    """Give one server the image that it would pull; return the section `consul` that names it."""
    archive = images.consul_archive()
    digest = cluster.digest(archive)
    directory = cluster.inside(server, str(paths.STATE / "images"))
    directory.mkdir(parents=True)
    (directory / digest).write_bytes(archive.read_bytes())
    return {"image": images.CONSUL_IMAGE, "sha256": digest}


def _add_settings(laptop: Laptop, settings: Mapping[str, object]) -> None:
    with (laptop.home / "demo/cluster.yaml").open("a", encoding="utf-8") as file:
        yaml.safe_dump(settings, file)


def _bootstrap(laptop: Laptop, machines: list[Machine], command: str) -> Measured:
    began = time.time()
    timing = _timed(laptop, command)
    _wait_swarm(machines[0])
    yield from timing.rows(BOOTSTRAP)
    apt_began = max(float(machine.read(APT_BEGAN).split()[0]) for machine in machines)
    apt_ended = max(float(machine.read(APT_ENDED).split()[-1]) for machine in machines)
    yield BEFORE_APT, apt_began - began
    yield AFTER_APT, began + timing.clock_s - apt_ended


def _wait_swarm(manager: Machine) -> None:
    """Return when the Swarm has four ready nodes, of which three are managers.

    A node that has just joined or restarted is listed as ready only after its first heartbeat.
    """

    def is_complete() -> bool | Waiting:
        # Not by their names: after an election, the Swarm may list a manager under another's.
        nodes = [*map(json.loads, manager.sh("docker node ls --format '{{json .}}'").splitlines())]
        ready = [node for node in nodes if node["Status"] == "Ready"]
        managers = [node for node in ready if node["ManagerStatus"] in ("Leader", "Reachable")]
        is_so = len(ready) == len(bare_swarm.NODES) and len(managers) == len(cluster.SERVERS)
        return is_so or Waiting(nodes)

    began = time.monotonic()
    wait_until(is_complete, 30, "four ready nodes")
    print(f"four nodes are ready {time.monotonic() - began:.1f} s after that command")


def _timed(laptop: Laptop, command: str) -> Timing:
    began, busy_s = time.monotonic(), _busy_s()
    said = laptop.type(command)
    timing = Timing(time.monotonic() - began, _busy_s() - busy_s)
    code = int(said.rpartition("exit ")[2])
    _require(code == Exit.OK, f"`{command.splitlines()[0]}` has ended with exit code {code}")
    return timing


def _busy_s() -> float:
    times = psutil.cpu_times()
    return times.user + times.nice + times.system + times.irq + times.softirq


def _require(is_true: bool, otherwise: str) -> None:
    if not is_true:
        raise LabError(otherwise)
