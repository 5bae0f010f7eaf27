"""A Swarm that somebody has made by hand, on machines that have never seen nodeagent."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers import traffic
from tests.lab.observers.diagnosis import diagnose
from tests.lab.rig import images, pages
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

OWNERS_OPTIONS = '{\n    "max-concurrent-downloads": 7\n}\n'


@dataclass
class Handmade:
    """The machines by their names, and their owner's computer."""

    lab: Lab
    laptop: Laptop
    key: str  # the public half of his
    machines: dict[str, Machine] = field(default_factory=dict)

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def add(self, name: str, address: str, flavour: str = "trixie", *, ssh: bool = True) -> None:
        """Boot a machine. It has a second address, in 192.0.2.0/24."""
        machine = self.lab.machine(name, address=address, flavour=flavour)
        self.machines[name] = machine
        machine.write(str(paths.DAEMON_JSON), OWNERS_OPTIONS)
        if ssh:
            let_in(machine, f"192.0.2.{address.rpartition('.')[2]}", self.key)
        machine.boot()

    def wait_engines(self) -> None:
        url = self.lab.serve(images.box_archive(), "box.tar")
        for machine in self.machines.values():
            machine.wait_booted(300)
            machine.sh(f"curl -sSf {url} | docker load", timeout_s=120)

    def join(self, name: str, manager: str, role: str, options: str = "") -> None:
        token = self[manager].sh(f"docker swarm join-token -q {role}")
        command = f"docker swarm join --token {token} {options} {self[manager].address}:2377"
        self[name].sh(command, timeout_s=60)

    def containers(self) -> dict[str, Any]:
        """Since when each Engine runs, and each of its containers but the self-test's."""
        script = (
            "systemctl show -P InvocationID docker\n"
            "docker ps --format {{.Names}} | grep -v ^nodeagent-probe- |"
            "xargs -r docker inspect -f '{{.Name}} {{.State.StartedAt}}' | sort"
        )
        return {name: machine.sh(script) for name, machine in self.machines.items()}

    def files(self) -> dict[str, str]:
        """What the owner has in daemon.json and resolv.conf."""
        script = f"cat {paths.DAEMON_JSON} /etc/resolv.conf"
        return {name: machine.sh(script) for name, machine in self.machines.items()}


def swarm_of(manager: Machine) -> Mapping[str, Any]:
    """All that makes the Swarm what it is, as far as a restart does not change it."""

    def get(path: str) -> Any:
        return json.loads(manager.sh(f"curl -sSf --unix-socket /run/docker.sock http://x/{path}"))

    swarm = get("swarm")
    nodes = [node for node in get("nodes") if node["Status"]["State"] != "down"]
    return {
        **{key: swarm[key] for key in ("ID", "Spec", "JoinTokens")},
        "pool": swarm["DefaultAddrPool"] or ["10.0.0.0/8"],  # the default is named after a restart
        "nodes": {node["ID"]: node["Spec"] for node in nodes},
        "managers": {node["ID"]: node.get("ManagerStatus", {}).get("Addr") for node in nodes},
        "services": {each["ID"]: each["Spec"] for each in get("services")},
        "secrets": sorted(each["ID"] for each in get("secrets")),
    }


def wait_swarm(manager: Machine, expected: Mapping[str, Any], moved: Collection[str] = ()) -> None:
    """Return when it is so; else fail with the difference.

    The services that are named in `moved` may have had their `ForceUpdate` raised by a drain.
    """

    def look() -> Mapping[str, Any]:
        swarm = swarm_of(manager)
        for spec in swarm["services"].values():
            if spec["Name"] in moved:
                spec["TaskTemplate"]["ForceUpdate"] = 0
        return swarm

    with contextlib.suppress(LabError):
        wait_until(lambda: look() == expected, 30, "the Swarm to be as it was")
    present = look()
    differences = [(present[key], was) for key, was in expected.items() if present[key] != was]
    assert not differences, differences


@contextlib.contextmanager
def handmade(lab: Lab, home: Path) -> Iterator[Handmade]:
    key = make_laptop(home)
    (home / "bin/nodeagent").symlink_to(cluster.release())
    made = Handmade(lab, Laptop(lab, home), key)
    try:
        yield made
    finally:
        for machine in made.machines.values():
            machine.destroy()


def name_consul(made: Handmade, **more: object) -> None:
    """Write the cluster's file, with the lab's Consul in place of the registry's."""
    directory = made.laptop.home / "demo"
    directory.mkdir(0o700, exist_ok=True)
    consul = {**cluster.cluster_file(made.lab)["consul"], **more}
    (directory / "cluster.yaml").write_text(json.dumps({"consul": consul}), "utf-8")


#: As the agents of Portainer and Swarmpit do, which the lab cannot have.
WATCHER = (
    "docker service create -d --name=watcher --mode=global --no-resolve-image --stop-signal=KILL "
    f"--mount=type=bind,src=/run/docker.sock,dst=/run/docker.sock {cluster.BOX_IMAGE} sleep 99999"
)


def command(words: str, manager: Machine) -> str:
    """The page's line that ends in these words, for this manager."""
    block = pages.printed("create.md", f"192.0.2.11 {words or '--plan'}")
    lines = [line.partition("#")[0].strip() for line in block.splitlines()]
    [line] = [line for line in lines if line.endswith(f"192.0.2.11 {words}".strip())]
    return line.replace("192.0.2.11", manager.address)


def assert_without_nodeagent(made: Handmade) -> None:
    for machine in made.machines.values():
        for path in (paths.PROGRAM, paths.SPEC, paths.STATE, paths.CLOUD_INIT_SCRIPT):
            assert not cluster.inside(machine, str(path)).exists(), (machine.name, path)


def assert_healthy(machine: Machine) -> None:
    """The only finding is that the Swarm's ports are still open, as its owner has left them."""

    def has_no_other_finding() -> bool | Waiting:
        rows = diagnose(machine)[1]["checks"]
        found = {row["id"]: row for row in rows if row["status"] in ("fail", "warn", "unknown")}
        return found.keys() <= {"host.net.exposure"} or Waiting(found)

    wait_until(has_no_other_finding, 90, f"{machine.name} to be healthy", pause_s=2)


@contextlib.contextmanager
def handmade_pair(lab: Lab, home: Path) -> Iterator[Handmade]:
    """The manager alder and the worker daisy, with a task on each."""
    with handmade(lab, home) as made:
        made.add("alder", "10.10.9.11")
        made.add("daisy", "10.10.9.21")
        made.wait_engines()
        manager = made["alder"]
        manager.sh(f"docker swarm init --advertise-addr={manager.address}; {WATCHER}", timeout_s=60)
        made.join("daisy", "alder", "worker")
        traffic.wait_running(manager, {"watcher": 2})
        name_consul(made)
        yield made
