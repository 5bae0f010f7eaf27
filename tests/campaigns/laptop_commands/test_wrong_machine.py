"""Copied directories, wrong lines and damaged keys: each is refused, and the advice mends it.

The cluster `demo` has the server alder and the worker birch. The third machine is called alder,
too, and becomes the only node of another cluster `demo`, in the directory `other/demo`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import yaml

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.lab.clusters import cluster
from tests.lab.clusters.handmade_swarm import (
    WATCHER,
    Handmade,
    assert_without_nodeagent,
    handmade,
    name_consul,
)
from tests.lab.rig.lab import Lab

pytestmark = pytest.mark.in_order

ALDER, BIRCH, TWIN = "10.10.9.11", "10.10.9.21", "10.10.9.31"
UNINSTALL = "nodeagent uninstall demo --yes"


@dataclass
class Owner:
    made: Handmade

    def must(self, command: str) -> str:
        return self.made.laptop.must(command)

    def refused(self, command: str) -> str:
        """Type a command after which the owner has to act; return its last line."""
        said, _, code = self.made.laptop.type(command).rpartition("\nexit ")
        assert int(code) == Exit.BLOCKED, said
        return said.splitlines()[-1]

    def set_logins(self, alder: str = ALDER, birch: str = BIRCH, directory: str = "demo") -> None:
        file = self.made.laptop.home / directory / "machines.txt"
        logins = {"alder": alder, "birch": birch}
        text = re.sub(
            r"(?m)^(alder|birch) +\S+", lambda m: f"{m[1]} {logins[m[1]]}", file.read_text()
        )
        file.write_text(text)

    def is_node(self, name: str) -> bool:
        return cluster.inside(self.made[name], str(paths.SPEC)).exists()

    def create_other_cluster(self) -> None:
        if not self.is_node("twin"):
            self.must("mkdir -p other/demo && cp settings.yaml other/demo/cluster.yaml")
            said = self.must("cd other && nodeagent bootstrap demo ../twin.txt --open")
            assert "This creates the cluster demo, with a new key." in said


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    home = tmp_path_factory.mktemp("laptop")
    with handmade(lab, home) as made:
        for name, address in {"alder": ALDER, "birch": BIRCH, "twin": TWIN}.items():
            made.add(name, address)
        made.wait_engines()
        made["twin"].sh("hostnamectl set-hostname alder", timeout_s=120)
        name_consul(made)
        (home / "first.txt").write_text(f"alder {ALDER} server\nbirch {BIRCH} worker\n")
        (home / "twin.txt").write_text(f"alder {TWIN} server\n")
        (home / "more.txt").write_text(f"elm {TWIN} server\n")
        made.laptop.must("cp demo/cluster.yaml settings.yaml")
        made.laptop.must("nodeagent bootstrap demo first.txt --open")
        made["alder"].sh(WATCHER)
        yield Owner(made)


def test_bootstrap_neither_joins_nor_duplicates_a_cluster_by_mistake(owner: Owner) -> None:
    alder, twin = owner.made["alder"], owner.made["twin"]
    owner.must("cp -r demo staging")
    said = owner.refused("nodeagent bootstrap staging twin.txt --open")
    assert "staging is the directory of cluster demo" in said
    assert "cluster demo is running, with alder" in owner.refused(
        "nodeagent bootstrap demo twin.txt"
    )

    twin.sh("hostnamectl set-hostname elm")
    add = owner.refused("nodeagent bootstrap staging more.txt").rpartition("at a time: ")[2]
    assert "join the running cluster demo" in owner.must(f"{add} --open --plan")
    alder.sh("systemctl stop ssh.socket; systemctl stop ssh; pkill sshd || :")  # shared connections
    said = owner.refused("nodeagent bootstrap demo more.txt --open")
    assert "alder cannot be reached" in said
    said = owner.must("nodeagent bootstrap demo more.txt --open --plan --destroyed")
    assert "creates the cluster demo, with the existing key" in said
    alder.sh("systemctl start ssh")
    said = owner.must("nodeagent bootstrap demo more.txt --open --plan")
    assert "join the running cluster demo" in said
    twin.sh("hostnamectl set-hostname alder")

    assert not owner.is_node("twin")
    owner.must("diff demo/machines.txt staging/machines.txt")
    owner.create_other_cluster()
    assert set(cluster.swarm_nodes(alder)) == {"alder", "birch"}


def test_swapped_logins_remove_nothing(owner: Owner) -> None:
    owner.set_logins(alder=BIRCH, birch=ALDER)
    for command in ("nodeagent remove demo birch", UNINSTALL, "nodeagent push demo"):
        assert "answers: correct its line in demo/machines.txt" in owner.refused(command)
    owner.set_logins()
    owner.must("nodeagent remove demo birch --plan")
    assert owner.is_node("alder")
    assert owner.is_node("birch")


@pytest.mark.parametrize(
    "missing",
    ["secrets.json", "fingerprints", "secrets.json fingerprints"],
    ids=["a-clone", "of-the-last-release", "a-clone-of-that"],
)
def test_another_cluster_of_the_same_name_is_not_touched(owner: Owner, missing: str) -> None:
    owner.create_other_cluster()
    owner.must(f"rm -rf copy && cp -r demo copy && cd copy && rm {missing}")
    owner.set_logins(alder=TWIN, directory="copy")
    said = owner.made.laptop.type("rm copy/known_hosts; nodeagent uninstall copy --yes")
    assert "alder: first contact, trusted by its key" in said
    assert "is a node of another cluster of this name" in said
    assert said.endswith(f"exit {Exit.BLOCKED:d}")
    assert owner.is_node("twin")
    assert owner.is_node("birch")
    owner.set_logins(directory="copy")
    owner.must("nodeagent push copy && diff demo/fingerprints copy/fingerprints")


def test_a_spec_in_another_layout_names_its_cluster(owner: Owner) -> None:
    owner.create_other_cluster()
    twin = owner.made["twin"]
    text = twin.read(str(paths.SPEC))
    twin.write(str(paths.SPEC), json.dumps(yaml.safe_load(text) | {"cluster": "prod"}, indent=2))
    owner.set_logins(alder=TWIN)
    try:
        for command in (UNINSTALL, "nodeagent bootstrap demo"):
            assert "alder is a node of cluster prod, not of demo" in owner.refused(command)
        said = owner.must("nodeagent status demo")
        assert "alder is a node of cluster prod" in said
        assert "2 of 2 nodes" in said
    finally:
        owner.set_logins()
        twin.write(str(paths.SPEC), text, 0o600)


def test_a_clone_knows_the_worker_after_a_rotation_of_the_ca(owner: Owner) -> None:
    owner.must("rm -rf copy && cp -r demo copy && rm copy/secrets.json")
    owner.made["alder"].sh("nodeagent secrets rotate ca", timeout_s=300)
    owner.must("nodeagent status copy --node birch --wait --timeout 60")


@pytest.mark.parametrize("verb", ["reset --force --drop-secrets", "secrets forget birch"])
def test_a_node_asks_for_confirmation_on_a_terminal(owner: Owner, verb: str) -> None:
    said = owner.made["alder"].sh(f"! echo no | script -qec 'nodeagent {verb}' /dev/null")
    assert "[y/N]" in said
    assert "nothing was changed" in said


def test_uninstall_keeps_the_key_whatever_the_directory_had(owner: Owner) -> None:
    owner.create_other_cluster()
    owner.must("nodeagent backup demo --now && : >demo/secrets.json")
    said = owner.must("nodeagent backup demo --download saved")
    owner.must(re.findall("from a server: (.*)", said)[0])
    opens_backup = "nodeagent backup saved/*.backup --secrets demo/secrets.json"
    owner.must(opens_backup)

    owner.must("cp other/demo/secrets.json demo/ && truncate --size 100 other/demo/secrets.json")
    owner.must("rm -rf copy && cp -r demo copy && rm copy/fingerprints")  # as of an early release
    owner.must(owner.refused("nodeagent uninstall copy --yes").rpartition("was recreated: ")[2])
    owner.must("nodeagent uninstall copy --plan --without-keys")
    owner.must(owner.refused(UNINSTALL).rpartition("run this again: ")[2])
    on_terminal = "echo {} | script -qec 'nodeagent uninstall demo' /dev/null"
    assert "nothing was changed" in owner.refused(on_terminal.format("no"))
    assert owner.is_node("alder")
    said = " ".join(owner.must(on_terminal.format("yes")).split())
    assert "Its services: watcher. " in said.partition("Uninstall cluster demo?")[0]
    assert "demo stays, with the cluster's key" in said
    owner.must(opens_backup)

    said = owner.must("nodeagent uninstall other/demo --yes")
    assert "it is kept as other/demo/secrets.json.1" in said
    owner.must("cmp other/demo/secrets.json demo/secrets.json.2")
    assert_without_nodeagent(owner.made)
