"""The machines on which the daily commands are timed, and the services that run there.

This tree and the last release each have a cluster and a laptop of their own, so each program works
with nodes of its release. A ninth machine has only Docker, for Compose.
"""

from __future__ import annotations

import contextlib
import json
import shlex
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import yaml

from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import record_baseline
from tests.lab.rig import host, images, releases
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.volumes import CREATE
from tests.lab.standins import laptop_docker, repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

LAST_RELEASE, LAST_VERSION = releases.LAST, releases.LAST_VERSION
NODES = {**cluster.SERVERS, **cluster.WORKERS}
RELEASED_NODES = {f"{name}-old": address.replace(".0.", ".1.") for name, address in NODES.items()}
COMPOSE_MACHINE = {"compose": "10.10.0.31"}

STACK, STACK_SERVICES = "bench", 8
LARGE_STACK = "many"
#: A container's label, which has the value of $RELEASE in the stack's first service.
RELEASE_LABEL = "bench.release"
WEB, WEB_PORT = "bench-web", 8080
CHATTY, LOG_LINES = "bench-chatty", 100_000
LOG_LINE = "GET /shop/cart?item=%d 200 0.004 Mozilla/5.0"  # with its number
#: The service whose tasks have a long spec, and the stack that it is in.
WIDE, PENDING_STACK = "pending_wide", "pending"
#: For each service of LARGE_STACK, this many tasks are pending: of WIDE, and of other services.
WIDE_TASKS, OTHER_TASKS = 3, 7
WIDE_VARIABLES = 100


@dataclass(frozen=True)
class Side:
    """A laptop with a program, and the machines that it manages: a manager first."""

    laptop: Laptop
    machines: Sequence[Machine]


@dataclass(frozen=True)
class Sides:
    ours: Side
    released: Side
    compose: Side  # its laptop is that of `ours`


@contextlib.contextmanager
def started(lab: Lab, *, with_others: bool) -> Iterator[Sides]:
    """Boot the machines, install the programs, and yield when the clusters are at rest.

    Unless it is `with_others`, only this tree's side has machines.
    """
    host.prepare(packages={"time": "/usr/bin/time"})
    lab.serve(images.box_archive(), "box.tar")
    lab.serve(images.consul_archive(), "consul.tar")
    with contextlib.ExitStack() as undo, ThreadPoolExecutor() as pool:
        scratch = Path(undo.enter_context(tempfile.TemporaryDirectory()))
        ours = _side(lab, scratch / "ours", NODES | (COMPOSE_MACHINE if with_others else {}), undo)
        sides = Sides(
            Side(ours.laptop, ours.machines[: len(NODES)]),
            _side(lab, scratch / "released", RELEASED_NODES if with_others else {}, undo),
            Side(ours.laptop, ours.machines[len(NODES) :]),
        )
        install_docker(ours.laptop.home)
        jobs = [pool.submit(_bootstrap, sides.ours, None, cluster.release())]
        if with_others:
            wheel, program = releases.wheel_of(LAST_RELEASE), releases.of(LAST_RELEASE)
            jobs.append(pool.submit(_bootstrap, sides.released, wheel, program))
            _load_image(sides.compose.machines[0])
        for job in jobs:
            job.result()
        yield sides


def install_docker(home: Path) -> None:
    """Give a laptop Docker's client with Compose, and the nodes' names for ssh."""
    laptop_docker.install_client(home)
    with (home / "ssh.conf").open("a", encoding="utf-8") as config:
        config.writelines(f"Host {name}\nHostName {address}\n" for name, address in NODES.items())


def _side(lab: Lab, home: Path, addresses: Mapping[str, str], undo: contextlib.ExitStack) -> Side:
    """Make a laptop, and boot the machines that it can log in to."""
    key = make_laptop(home)
    machines = []
    for name, address in addresses.items():
        machine = lab.machine(name, address=address)
        undo.callback(machine.destroy)
        let_in(machine, None, key)
        repositories.use_only(machine, repositories.nftables_source(lab))
        machine.boot()
        machines.append(machine)
    environment = {
        "XDG_CACHE_HOME": f"{home}/cache",
        "DOCKER_CONFIG": f"{home}/docker",
        "PYTHONPATH": "",  # or both programs would run a checkout's code
    }
    return Side(Laptop(lab, home, environment), machines)


def _load_image(machine: Machine) -> None:
    machine.wait_cloud_init(300)
    machine.sh(f"curl -sSf {machine.lab.url}/box.tar | docker load", timeout_s=120)


def _bootstrap(side: Side, wheel: Path | None, program: Path) -> None:
    """Install the program as pipx does, and create a cluster with the services WEB and CHATTY."""
    laptop, home = side.laptop, side.laptop.home
    (home / "bin/nodeagent").symlink_to(releases.install_wheel(home / "venv", wheel, compiles=True))
    for machine in side.machines:
        _load_image(machine)
    lines = [f"{machine.name} {machine.address}\n" for machine in side.machines]
    (home / "machines.txt").write_text("".join(lines), "utf-8")
    (home / "demo").mkdir(0o700)
    consul = {
        "image": images.CONSUL_IMAGE,
        "archive": f"{laptop.lab.url}/consul.tar",
        "sha256": cluster.digest(images.consul_archive()),
    }
    (home / "demo/cluster.yaml").write_text(yaml.safe_dump({"consul": consul}), "utf-8")
    servers = ",".join(machine.name for machine in side.machines[:-1])
    laptop.must(f"nodeagent bootstrap demo machines.txt --servers {servers} --program {program}")
    create_small_services(side.machines)
    # A new node compiles its modules at idle priority. This command compiles what is still missing.
    cluster.on_all(side.machines, "nodeagent record-baseline")
    for machine in side.machines:
        record_baseline(machine)  # without a baseline, `diagnose` runs no active probe


def create_small_services(machines: Sequence[Machine]) -> None:
    """Start WEB and CHATTY on the last machine, and wait until they have written their lines."""
    manager, worker = machines[0], machines[-1]
    create = f"{CREATE} --stop-signal KILL --constraint node.hostname=={worker.name}"
    port = f"--publish mode=host,published={WEB_PORT},target=80"
    for name, lines, options in ((WEB, 30, port), (CHATTY, LOG_LINES, "")):
        script = f"awk 'BEGIN {{ for (n = 1; n <= {lines}; n++) printf \"{LOG_LINE}\\n\", n }}'"
        script += "; exec httpd -f -h /etc"
        command = f"{images.BOX_IMAGE} sh -c {shlex.quote(script)}"
        manager.sh(f"{create} --name {name} {options} {command}")
        ask = f"docker logs --tail 1 $(docker ps -qf name={name}) | grep ={lines}"
        wait_until(partial(worker.sh, ask), 120, f"the lines of {name}")


def write_stack(side: Side) -> None:
    """Write STACK's file: services that become healthy after a second, and then rest."""
    check = {"test": "true", "start_period": "1m", "start_interval": "1s", "interval": "5m"}
    services = {
        f"s{number}": {**_service(number), "healthcheck": check} for number in range(STACK_SERVICES)
    }
    _write(side, STACK, {"services": services})


def grow(side: Side, count: int) -> None:
    """Write LARGE_STACK's file with this many services, and create its volumes and pending tasks.

    A small computer cannot run that many containers, so only the last service has a replica.
    `rollback` does not return to a release in which nothing runs.
    """
    names = [f"v{number}" for number in range(count)]
    services = {
        f"s{number}": {**_service(number, int(number == count - 1)), "volumes": [f"{name}:/data"]}
        for number, name in enumerate(names)
    }
    _write(side, LARGE_STACK, {"services": services, "volumes": dict.fromkeys(names)})
    for index, machine in enumerate(side.machines):
        own = names[index :: len(side.machines)]
        volumes = " ".join(f"{LARGE_STACK}_{name}" for name in own)
        machine.sh(f"for name in {volumes}; do docker volume create $name; done", timeout_s=120)
    _create_pending_tasks(side.machines[0], count)


def _service(number: int, replicas: int = 1) -> dict[str, object]:
    return {
        "image": images.BOX_IMAGE,
        "command": "sleep 1d",
        "stop_signal": "KILL",
        "labels": {RELEASE_LABEL: "0" if number else "$RELEASE"},
        "deploy": {"endpoint_mode": "dnsrr", "replicas": replicas},
    }


def _write(side: Side, stack: str, project: Mapping[str, object]) -> None:
    (side.laptop.home / f"{stack}.yaml").write_text(json.dumps({"name": stack, **project}), "utf-8")


def _create_pending_tasks(manager: Machine, count: int) -> None:
    """Replace PENDING_STACK with one that has ten tasks for each of `count` services."""
    label = f"com.docker.stack.namespace={PENDING_STACK}"
    create = f"{CREATE} --label {label} --constraint node.labels.absent==true"
    variables = " ".join(f"--env VARIABLE_{n}={'x' * 60}" for n in range(WIDE_VARIABLES))
    others = max(count // 10, 1)
    replicas = OTHER_TASKS * count // others
    manager.sh(
        f"""docker service ls -qf label={label} | xargs -r docker service rm
        {create} --name {WIDE} --replicas {WIDE_TASKS * count} {variables} {images.BOX_IMAGE}
        for n in $(seq {others}); do
            {create} --name {PENDING_STACK}_$n --replicas {replicas} {images.BOX_IMAGE}
        done""",
        timeout_s=120,
    )
    wanted = WIDE_TASKS * count + others * replicas

    def are_pending() -> bool | Waiting:
        ask = "curl -sSf --unix-socket /run/docker.sock http://engine/tasks"
        found = int(manager.sh(f"{ask} | grep -o 'no suitable node' | wc -l"))
        return found == wanted or Waiting(f"{found} of {wanted}")

    wait_until(are_pending, 120, "the pending tasks")
