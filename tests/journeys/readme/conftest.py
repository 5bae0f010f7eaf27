"""The README's four machines, and its reader, who has got as far as an application that answers.

No registry is in reach, so the machines are handed Consul's image, and the laptop a base image.
Neither is Docker's repository, so the cluster's directory chooses Debian's packages.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.standins import laptop_docker, owners_account, repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop
from tests.lab.standins.reader import Reader

README = pages.readme_steps()
UNINSTALL = [step for step in README if step.text.startswith("nodeagent uninstall")]
_MACHINES_TXT = next(step.text for step in README if "# machines.txt" in step.text)
ADDRESSES = dict(re.findall(r"^(\w+) (192\.0\.2\.\d+)$", _MACHINES_TXT, re.MULTILINE))
LAPTOP = "192.0.2.1/24"
TIMEOUT_S = 300
#: apt installs Docker on this machine. The others have it, which saves much of their time.
WITHOUT_DOCKER = "server1"


def wait_tasks(manager: Machine, service: str, count: int) -> None:
    """Wait until the service has so many tasks, which all run, and no update is in progress."""

    def do_all_run() -> bool | Waiting:
        template = "{{if .UpdateStatus}}{{.UpdateStatus.State}}{{else}}completed{{end}}"
        script = f"docker service inspect -f '{template}' {service}; "
        script += f"docker service ls -f name={service} --format {{{{.Replicas}}}}"
        said = manager.sh(script, check=False, timeout_s=TIMEOUT_S).split()
        return said == ["completed", f"{count}/{count}"] or Waiting(said)

    wait_until(do_all_run, TIMEOUT_S, f"{count} tasks of {service}", pause_s=2)


@contextlib.contextmanager
def new_machines(lab: Lab, names: Iterable[str] = ADDRESSES) -> Iterator[list[Machine]]:
    """The servers and then the worker, switched off."""
    with contextlib.ExitStack() as undo:
        lab.run("ip", "address", "add", LAPTOP, "dev", BRIDGE)
        undo.callback(lab.run, "ip", "address", "delete", LAPTOP, "dev", BRIDGE)
        machines = []
        for name in names:
            private = ADDRESSES[name].replace("192.0.2", "10.10.0")
            machine = lab.machine(name, address=private, own_kernel=True)
            undo.callback(machine.destroy)
            if name == WITHOUT_DOCKER:
                repositories.leave_engine_to_apt(machine)
            else:
                sources = (repositories.nftables_source(lab), repositories.wireguard_source(lab))
                repositories.use_only(machine, *sources)
            machines.append(machine)
        yield machines


def booted(lab: Lab, nodes: list[Machine], home: Path) -> Laptop:
    """Boot the machines, and return a laptop that can log in to them."""
    key = make_laptop(home)
    environment = {"XDG_CACHE_HOME": str(home / "cache"), "DOCKER_CONFIG": str(home / "docker")}
    with_image = "server2" if len(nodes) > 1 else nodes[0].name
    hand_over_consul = owners_account.without_a_registry(home, with_image)
    repositories.choose_debians_engine(home / "demo")
    for machine in nodes:
        let_in(machine, ADDRESSES[machine.name], key)
        hand_over_consul(machine)
        machine.boot()
    return Laptop(lab, home, environment)


def create_cluster(reader: Reader, nodes: list[Machine]) -> None:
    """Follow the README until its first deployment."""
    reader.follow(before="nodeagent bootstrap")
    for machine in nodes:
        assert machine.wait_booted(TIMEOUT_S) == "running"
        has_docker = bool(machine.sh("command -v dockerd", check=False))
        assert has_docker == (machine.name != WITHOUT_DOCKER)
    reader.follow(before="nodeagent deploy")


@contextlib.contextmanager
def new_reader(lab: Lab, nodes: list[Machine], home: Path) -> Iterator[Reader]:
    """Follow the README until the application answers."""
    reader = Reader(booted(lab, nodes, home), README, TIMEOUT_S)
    create_cluster(reader, nodes)
    with deployed(reader):
        yield reader


@contextlib.contextmanager
def deployed(reader: Reader) -> Iterator[None]:
    with laptop_docker.running(reader.laptop):
        reader.follow(before="Hello again")
        yield


@pytest.fixture(scope="package")
def nodes(lab: Lab) -> Iterator[list[Machine]]:
    with new_machines(lab) as machines:
        yield machines


@pytest.fixture(scope="package")
def founder(lab: Lab, nodes: list[Machine], tmp_path_factory: pytest.TempPathFactory) -> Reader:
    """The reader, before the first deployment. Both parts together take most of a time limit."""
    made = Reader(booted(lab, nodes, tmp_path_factory.mktemp("readme")), README, TIMEOUT_S)
    create_cluster(made, nodes)
    return made


@pytest.fixture(scope="package")
def reader(founder: Reader) -> Iterator[Reader]:
    with deployed(founder):
        yield founder
