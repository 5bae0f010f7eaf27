"""Services with data and without a pin stay with their data through a recovery."""

from __future__ import annotations

import pytest

from tests.campaigns.recover.conftest import RECOVER, Owner
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import volumes

GONE = "--gone server1 --gone server3 --yes"
MOUNTS = {
    "lost": ("server3", "src=lost,dst=/data"),
    "bound": ("server2", "type=bind,src=/srv/data,dst=/data"),
    "named": ("worker1", "src=named,dst=/data"),
}


def start_without_pins(owner: Owner) -> None:
    server = owner["server2"]
    cluster.on_all(owner.all, "mkdir -p /srv/data")
    for name, (node, mount) in MOUNTS.items():
        place = f"node.hostname=={node}"
        server.sh(
            f"{volumes.CREATE} --name {name} --constraint {place} --restart-delay 0s "
            f"--stop-signal KILL --mount {mount} {cluster.BOX_IMAGE} sleep 1d"
        )
        volumes.run_in(owner[node], name, "sh", "-c", "echo kept >/data/row")
        server.sh(f"docker service update --detach --constraint-rm {place} {name}")
    labels = "docker node inspect server3"
    wait_until(lambda: "nodeagent.data.lost" in server.sh(labels), 120, "the volume's record")


def has_container(machine: Machine, service: str) -> bool:
    return bool(machine.sh(f"docker ps -aqf label=com.docker.swarm.service.name={service}"))


@pytest.mark.parametrize("where", ["laptop", "server"])
def test_no_service_starts_on_an_empty_volume(owner: Owner, where: str) -> None:
    owner.create(3)
    start_without_pins(owner)
    server, worker = owner["server2"], owner["worker1"]
    task = volumes.container(worker, "named")
    owner.destroy("server1", "server3")
    if where == "laptop":
        said = owner.laptop.type(f"{RECOVER} {GONE}")
        assert "lost is pinned to its data on server3: lost." in said
        assert "bound is pinned to its data on server2: /srv/data." in said
        assert "nodeagent restore demo lost --empty" in said
        assert said.endswith("exit 3")
    else:
        assert "pin bound, lost, named" in server.sh(f"nodeagent recover {GONE}", timeout_s=400)

    tasks = "docker service ps --no-trunc lost"
    wait_until(lambda: "no suitable node" in server.sh(tasks), 120, "its task to be pending")
    assert not any(has_container(machine, "lost") for machine in owner.all)
    assert volumes.run_in(server, "bound", "cat", "/data/row") == "kept"
    assert not has_container(worker, "bound")
    assert volumes.container(worker, "named") == task
