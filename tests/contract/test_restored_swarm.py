"""What real Engines make of a backup's Swarm, and of an object that is brought back from it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.agent.operations.restore.swarm_objects import create_from_backup
from tests.contract.surroundings import needs_root
from tests.lab.rig.lab import Lab
from tests.lab.scenarios.restored_swarm import SLEEPER, Manager, boot, until_it_works

pytestmark = [pytest.mark.lab, pytest.mark.full, needs_root]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with Lab(tmp_path) as lab:
        yield lab


@pytest.mark.parametrize("flavour", ["trixie", "sid"])
def test_a_restored_swarm_gets_nothing_that_a_new_one_gets(lab: Lab, flavour: str) -> None:
    machine = boot(lab, "one", "10.10.0.11", flavour)
    manager = Manager(machine)
    machine.sh(
        f"docker swarm init --advertise-addr {machine.address} --data-path-port 7789 "
        "--default-addr-pool 10.99.0.0/16 --default-addr-pool-mask-length 26 "
        "--task-history-limit 2 --dispatcher-heartbeat 7s --cert-expiry 500h"
    )
    until_it_works(machine, "echo y | docker network rm ingress")
    until_it_works(machine, "docker network create -d overlay --ingress my-ingress")
    machine.sh("docker network create -d overlay --attachable inner")
    backup = manager.backup()
    # The Engine goes on listing its own copy of the removed network.
    networks = {name: manager.networks()[name] for name in ("my-ingress", "inner")}
    machine = manager.replace_machine()
    manager.restore(backup)

    machine.sh(f"docker run --network inner {SLEEPER}", timeout_s=60)
    links = machine.sh("find /run/docker/netns -name '*-*' -exec nsenter -n{} ip -d link ';'")
    ports = {text.split()[0] for text in links.split("dstport")[1:]}
    assert {"ports": ports, **manager.networks()} == {"ports": {"7789"}, **networks}
    swarm = manager.tools.swarm_contents()["swarm"]
    for key in ("Spec", "DefaultAddrPool", "SubnetSize", "DataPathPort", "JoinTokens"):
        assert swarm[key] == backup.listed["swarm"][key]
    machine.sh("docker network create -d overlay later")
    subnet = manager.networks()["later"]
    assert subnet.startswith("10.99.")
    assert subnet.endswith("/26")
    assert subnet not in networks.values()


def test_a_service_is_brought_back_with_what_only_a_newer_api_has(lab: Lab) -> None:
    machine = boot(lab, "one", "10.10.0.11", "sid")
    manager = Manager(machine)
    machine.sh(f"docker swarm init --advertise-addr {machine.address}")
    machine.sh("docker network create -d overlay inner; echo hush | docker secret create word -")
    options = "--replicas 0 --no-resolve-image --oom-score-adj 500 --network inner --secret word"
    machine.sh(f"docker service create --name web {options} {SLEEPER}")
    backup = manager.backup()
    machine.sh("docker service rm web; docker secret rm word; docker network rm inner")
    create_from_backup("service", "web", backup, manager.tools, print)
    [service] = json.loads(machine.sh("docker service inspect web"))
    assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["OomScoreAdj"] == 500
