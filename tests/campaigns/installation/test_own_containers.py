"""A machine with the owner's containers becomes a cluster, is uninstalled, and is restored."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.laptop.bootstrap import own_containers
from tests.lab.rig import images
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.laptop import Background

pytestmark = pytest.mark.in_order

BOOTSTRAP = "nodeagent bootstrap demo machines.txt --open"
CONTAINERS = {"plain": "", "always": "--restart always", "stopped": "", "passing": "--rm"}


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11}, stand_ins=())
        for name, options in CONTAINERS.items():
            run = f"docker run -d --init --name {name} {options}"
            made["server1"].sh(f"{run} {images.BOX_IMAGE} sleep 9999999")
        made["server1"].sh("docker stop stopped")
        yield made


def running(owner: Owner) -> list[str]:
    return sorted(owner["server1"].sh("docker ps --format {{.Names}}", check=False).split())


def test_containers_stop_only_after_a_yes_and_run_again_despite_a_kill(owner: Owner) -> None:
    laptop, server = owner.laptop, owner["server1"]
    said = laptop.type(f"{BOOTSTRAP} --yes")
    assert said.endswith("docker stop -- passing\nexit 3")
    server.sh("docker stop -- passing")

    said = laptop.type(f"echo y | {BOOTSTRAP}")
    assert said.endswith(f"run: {BOOTSTRAP} --yes\nexit 3")
    assert (running(owner), server.peek(str(paths.SPEC))) == (["always", "plain"], None)

    Background.start(laptop, "killed", f"{BOOTSTRAP} --yes")
    wait_until(lambda: "plain" not in running(owner), 300, "Docker to restart")
    laptop.must("kill -KILL -- -$(cat killed.pid)")
    assert "running again: plain, always" in laptop.must(BOOTSTRAP)
    assert running(owner) == ["always", "plain"]
    assert server.peek(str(paths.STOPPED_CONTAINERS)) is None


def test_the_backup_that_uninstall_saves_restores_the_cluster(owner: Owner) -> None:
    laptop, server = owner.laptop, owner["server1"]
    server.sh("echo new | docker secret create last-minute -")
    said = laptop.must("nodeagent uninstall demo")
    assert (running(owner), server.peek(str(paths.SPEC))) == (["always", "plain"], None)
    laptop.must("git init -q . && git check-ignore demo/backups/*.backup")
    [restore] = re.findall("nodeagent restore .*", said)
    said = laptop.type(f"{restore} --open")  # the owner answers only the first question
    assert said.endswith("exit 3")
    assert own_containers.QUESTION in said
    laptop.must(f"{restore} --open --yes")
    assert running(owner) == ["always", "plain"]
    assert server.sh("docker secret ls --format {{.Name}}") == "last-minute"
