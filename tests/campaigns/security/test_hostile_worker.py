"""Root on a worker tries everything at once, and nobody else notices."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nodeagent import __version__
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.secret_searches import (
    API_PATHS,
    as_server,
    ask,
    collect,
    own_token,
    search,
    servers_secrets,
)
from tests.lab.rig import images, metadata
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import METADATA_ADDRESS, Lab, Machine

pytestmark = pytest.mark.in_order

SERVERS = {f"server-x{number}": f"10.10.13.{10 + number}" for number in (1, 2, 3)}
INTRUDER, LATE = {"worker-x1": "10.10.13.21"}, {"worker-x2": "10.10.13.22"}
SCRIPT = cluster.PROJECT / "tests/lab/in_machine/hostile_worker.py"
UNIT = "occupied"
LOOKS = 3  # of each server


@pytest.fixture(scope="module")
def nodes(lab: Lab) -> Iterator[list[Machine]]:
    """Three servers and the worker, with all that others reach switched on."""
    metadata.serve(lab)
    file = cluster.cluster_file(
        lab,
        join=cluster.servers_of(SERVERS),
        dns={"clients": "10.10.0.0/16"},
        updates={"window": "00:00-00:00", "packages": ["nodeagent"]},
    )
    with cluster.ready(cluster.make(lab, file, {**SERVERS, **INTRUDER})) as machines:
        worker = machines[-1]
        worker.sh(f"curl -sSf {lab.serve(images.box_archive(), 'box.tar')} | docker load")
        worker.write("/root/occupied.py", SCRIPT.read_text("utf-8"))
        start = (
            "systemd-run",
            "--quiet",
            "--collect",
            f"--unit={UNIT}",
            "--property=TasksMax=9999",
        )
        worker.run(*start, "python3", "/root/occupied.py", "demo", *SERVERS.values())
        yield machines
        worker.run("systemctl", "stop", UNIT, timeout_s=60)


def test_all_others_stay_ready_beside_a_hostile_worker(nodes: list[Machine]) -> None:
    """Each looks at everything anew, again and again, and finds nothing to do."""
    servers = nodes[:3]
    agents = {server.name: cluster.status(server)["pid"] for server in servers}
    for _ in range(LOOKS):
        for server in servers:
            said = server.run("nodeagent", "apply", timeout_s=120).stdout
            assert said.endswith("(0 changes made)\n"), said
    # An agent that found its lock with `apply` says so until its next round.
    cluster.wait_ready(servers, timeout_s=60)
    assert {server.name: cluster.status(server)["pid"] for server in servers} == agents
    for server in servers:
        assert "a bug in nodeagent" not in server.journal("nodeagent")


def test_no_node_installs_a_hostile_workers_program(nodes: list[Machine]) -> None:
    """All look for releases anew, and the intruder claims everywhere to have one."""
    server = nodes[0]

    def is_registered() -> bool | Waiting:
        found = as_server(server, "catalog/service/nodeagent")
        versions = {each["Node"]: each["ServiceMeta"]["version"] for each in found}
        return versions[server.name] == "99.0.0" or Waiting(versions)

    wait_until(is_registered, 60, "his version in a server's name")
    looked = {machine.name: look(machine)["looked"] for machine in nodes[:3]}
    server.run("nodeagent", "update", "--now")

    def have_looked() -> bool | Waiting:
        works = {machine.name: look(machine) for machine in nodes[:3]}
        late = [name for name, work in works.items() if work["looked"] <= looked[name]]
        return not late or Waiting(late)

    wait_until(have_looked, 180, "all servers to have looked for releases")
    for machine in nodes[:3]:
        assert look(machine)["due"] == []
        assert machine.sh("nodeagent --version").split()[:2] == ["nodeagent", __version__]
        assert machine.run("test", "-e", "/root/owned", check=False).returncode == 1


def look(machine: Machine) -> dict[str, Any]:
    return dict(json.loads(machine.read(str(paths.UPDATES))))


def test_a_new_machine_gets_the_program_and_joins_beside_a_hostile_worker(
    lab: Lab, nodes: list[Machine]
) -> None:
    """From the port of the servers that he occupies."""
    [(name, address)] = LATE.items()
    command = ("nodeagent", "user-data", "--role", "worker")
    user_data = nodes[0].run(*command, timeout_s=120).stdout
    machine = lab.machine(name, address=address, user_data=user_data)
    with cluster.ready([machine]):
        assert cluster.digest(cluster.release())[:12] in machine.read(str(paths.LAUNCHER))


def test_names_resolve_beside_a_hostile_worker(nodes: list[Machine]) -> None:
    """From the port that answers other machines, by UDP and by TCP."""
    client, *servers = nodes[:3]
    for server in servers:
        for how in ("+notcp", "+tcp"):
            question = ("dig", "+short", "+tries=3", "+time=5", how, "-p", "8600")
            said = client.run(*question, f"@{server.address}", f"{server.name}.node.consul")
            assert said.stdout == f"{server.address}\n"


def test_a_hostile_workers_containers_have_consul_ask_nobody_else(nodes: list[Machine]) -> None:
    worker = nodes[-1]
    check = f"--env=SERVICE_CHECK_HTTP=@{METADATA_ADDRESS}/metadata/v1/user-data"
    options = ("--detach", "--name=asker", "--publish=8088:80", "--env=SERVICE_NAME=asker", check)
    worker.run("docker", "run", *options, cluster.BOX_IMAGE, "httpd", "-f", "-p", "80")

    def is_listed() -> bool | Waiting:
        return bool(as_server(nodes[0], "catalog/service/asker")) or Waiting("not yet")

    wait_until(is_listed, 60, "his service in the catalogue")
    checks = ask(worker, "GET", "agent/checks", token=own_token(worker)).text
    assert METADATA_ADDRESS not in checks


def test_a_hostile_worker_learns_no_secret(nodes: list[Machine], tmp_path: Path) -> None:
    worker, token = nodes[-1], own_token(nodes[-1])
    answers = {path: ask(worker, "GET", path, token=token).body for path in API_PATHS}
    assert len(b"".join(answers.values())) > 1000
    collect(tmp_path, answers)
    assert search(servers_secrets(nodes[:3]), tmp_path) == {}
