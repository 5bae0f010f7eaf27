"""A lost machine is replaced with one command, and nothing restarts on the others.

The cluster `demo` has the servers alder, birch and cedar, and the worker daisy.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.handmade_swarm import Handmade, handmade, name_consul
from tests.lab.rig import images, pages
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab

pytestmark = pytest.mark.in_order

ADDRESSES = {
    "alder": "10.10.9.11",
    "birch": "10.10.9.12",
    "cedar": "10.10.9.13",
    "daisy": "10.10.9.21",
}
SERVERS = ["alder", "birch", "cedar"]
CONTEXT = "docker -c demo node ls"


@pytest.fixture(scope="module")
def made(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Handmade]:
    home = tmp_path_factory.mktemp("laptop")
    with handmade(lab, home) as made:
        made.laptop.environment = {"DOCKER_CONFIG": str(home / "docker")}
        (home / "bin/docker").symlink_to(
            images.debian_rootfs(FLAVOURS["trixie"]) / "usr/bin/docker"
        )
        lines = []
        for name, address in ADDRESSES.items():
            made.add(name, address)
            lines.append(f"{name} {address} {'server' if name in SERVERS else 'worker'}\n")
        made.wait_engines()
        name_consul(made)
        (home / "first.txt").write_text("".join(lines))
        made.laptop.must("nodeagent bootstrap demo first.txt --open")
        create = pages.printed("create.md", "context create", {"192.0.2.11": ADDRESSES["alder"]})
        made.laptop.must(f"{create.strip()} && {CONTEXT}")
        yield made


def pids(made: Handmade, *, without: str) -> dict[str, str]:
    show = "systemctl show -P MainPID docker nodeagent-consul | xargs"
    found = {name: each.sh(show) for name, each in made.machines.items() if name != without}
    assert all(re.fullmatch(r"[1-9]\d* [1-9]\d*", each) for each in found.values()), found
    return found


def rebuild(made: Handmade, name: str, address: str) -> None:
    made[name].destroy()
    made.add(name, address)


def wait_whole(made: Handmade) -> None:
    """Wait until the old machine's entries are gone: three managers and three voters are left."""
    server = made["cedar"]
    rows = "docker node ls --format '{{.Hostname}} {{.Status}} {{.ManagerStatus}}' | sort"
    expected = [f"{name} Ready manager" for name in SERVERS]
    expected += ["daisy Ready"] if "daisy" in made.machines else []

    def nodes() -> list[str]:
        text = re.sub("Leader|Reachable", "manager", server.sh(rows, check=False))
        return [line.strip() for line in text.splitlines()]

    def voters() -> list[str]:
        peers = server.sh("nodeagent consul operator raft list-peers", check=False)
        return sorted(re.findall(r"(?m)^(\S+) .* (?:leader|follower) +true", peers))

    wait_until(lambda: nodes() == expected, 180, "the Swarm to have each node once")
    wait_until(lambda: voters() == SERVERS, 120, "three voters")
    made.laptop.must("nodeagent status demo --wait --timeout 120")


def test_a_server_is_rebuilt_with_its_name_and_address(made: Handmade) -> None:
    before = pids(made, without="alder")
    rebuild(made, "alder", ADDRESSES["alder"])
    made["alder"].wait_booted(300)
    said = made.laptop.type("nodeagent diagnose demo")
    [advice] = re.findall(r"nodeagent add .* --replace", said)
    said = made.laptop.must(f"{advice} --open")
    assert "trusted by its new key" in said
    assert set(re.findall(r"(\w+): install the new spec", said)) <= {"alder"}
    wait_whole(made)
    assert pids(made, without="alder") == before
    made.laptop.must(f"{CONTEXT} && test ! -e demo/known_hosts.old")


def test_a_worker_is_rebuilt_and_its_data_is_named(made: Handmade) -> None:
    made["cedar"].sh(
        "docker service create --name=notes --no-resolve-image --constraint=node.hostname==daisy "
        f"--mount=type=volume,src=notes,dst=/data {cluster.BOX_IMAGE} sleep 99999",
        timeout_s=120,
    )
    before = pids(made, without="daisy")
    rebuild(made, "daisy", ADDRESSES["daisy"])
    said = made.laptop.must(f"nodeagent add demo daisy {ADDRESSES['daisy']} --replace --open")
    assert "notes had data on daisy, in notes." in said
    made["cedar"].sh("docker service rm notes")
    wait_whole(made)
    assert pids(made, without="daisy") == before


def test_a_server_with_another_address_changes_join_without_a_restart(made: Handmade) -> None:
    before = pids(made, without="alder")
    rebuild(made, "alder", "10.10.9.14")
    said = made.laptop.must("nodeagent add demo alder 10.10.9.14 --replace --open")
    made.laptop.must(f"{said.splitlines()[-2]} && {CONTEXT}")
    wait_whole(made)
    assert "10.10.9.14" in made["birch"].read(str(paths.CONSUL_CONFIG))
    assert pids(made, without="alder") == before


def test_a_destroyed_worker_that_is_not_listed_leaves_the_swarm(made: Handmade) -> None:
    made.machines.pop("daisy").destroy()
    made.laptop.must("sed -i /^daisy/d demo/machines.txt")
    made.laptop.must("nodeagent remove demo daisy --destroyed")
    wait_whole(made)
    made.laptop.must("nodeagent diagnose demo --wait --timeout 120 --only 'swarm.nodes'")
