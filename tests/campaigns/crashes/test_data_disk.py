"""Machines whose data disk is away at a boot wait for it, and are then themselves again."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.agent.classic import classic_swarm
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.classic_cluster import SYSTEM, classic_file
from tests.lab.rig.data_disks import (
    DATA,
    DISK,
    MOUNT_POINT,
    attach_disk,
    away,
    disk_of,
    own,
    wait_identity,
)
from tests.lab.rig.host import Waiting, run, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.rig.machine import STATE_VOLUME
from tests.lab.rig.pages import printed

PAGE = "troubleshooting.md#a-missing-or-lost-disk"
NODES = {"server-d1": "10.10.3.61", "worker-d1": "10.10.3.71", "worker-d2": "10.10.3.72"}
FLAVOURS = {"native": "trixie", "classic": "classic"}


@pytest.fixture(params=FLAVOURS)
def nodes(lab: Lab, request: pytest.FixtureRequest) -> Iterator[tuple[str, list[Machine]]]:
    """The kind of Swarm, and a server and two workers; the workers have a data disk each."""
    kind = request.param
    make_file = classic_file if kind == "classic" else cluster.cluster_file
    file = make_file(lab, servers=1, join=cluster.servers_of(NODES))
    machines = cluster.make(lab, file, NODES, flavour=FLAVOURS[kind])
    attach_disk(machines[1], by_fstab=True)
    (machines[1].volumes / STATE_VOLUME).mkdir(exist_ok=True)  # a disk for `miss_own_state`
    attach_disk(machines[2], by_fstab=False)
    with cluster.ready(machines):
        yield kind, machines


def test_a_node_waits_for_a_data_disk_that_is_away_at_boot(
    nodes: tuple[str, list[Machine]],
) -> None:
    kind, (server, *workers) = nodes
    ids = {}
    for worker in workers:
        worker.sh(f"docker volume create db; echo {worker.name} >{DATA}")
        ids[worker.name] = cluster.swarm(worker)["NodeID"]
        if kind == "native":
            server.run("docker", "node", "update", "--label-add", "tier=db", worker.name)
        worker.kill()
        disk_of(worker).rename(away(worker))
        worker.boot()

    step = wait_identity(workers[1], "waiting")
    assert own(workers[1], f"/{DISK} to be mounted at {MOUNT_POINT}") in step["sentence"]
    workers[1].run("systemctl", "stop", "disk.service")  # nobody waits any more
    for worker, file in zip(workers, ("/etc/fstab", "srv-data.mount"), strict=True):
        step = wait_identity(worker, "blocked")
        missing = own(
            worker, f"the disk with this node's data is not mounted: /{DISK} at {MOUNT_POINT}"
        )
        assert step["sentence"] == missing
        assert file in step["fix"]
        assert cluster.swarm(worker)["NodeID"] == "", "it has joined without its data"
        assert worker.sh(f"ls -A {MOUNT_POINT}") in ("", "docker"), "only the Engine writes there"
        if kind == "classic":
            containers = worker.sh(f"{SYSTEM} ps --all --format '{{{{.Names}}}}'").split()
            assert classic_swarm.JOIN_CONTAINER not in containers
        diagnosis = worker.run("nodeagent", "diagnose", check=False).stdout
        assert missing in " ".join(diagnosis.split())

        away(worker).rename(disk_of(worker))
        advice, _, _ = step["fix"].partition("; if ")
        if kind == "native" and worker is workers[0]:
            mount_over_a_container(worker, advice)
        else:
            worker.sh(advice)

    cluster.wait_ready([server, *workers])
    for worker in workers:
        assert worker.sh(f"cat {DATA}") == worker.name
        assert cluster.swarm(worker)["NodeID"] == ids[worker.name]
    if kind == "native":
        miss_own_state(workers[0])
        move_data(workers[1], ids[workers[1].name])
        assert set(cluster.swarm_nodes(server)) == set(NODES)
        for id_ in ids.values():
            labels = server.run("docker", "node", "inspect", "-f", "{{.Spec.Labels.tier}}", id_)
            assert labels.stdout == "db\n"
        lose_disk(server, workers[0])


def mount_over_a_container(machine: Machine, mount: str) -> None:
    """Its owner has made one meanwhile, so the Engine's restart is left to him."""
    machine.sh("tar -cT /dev/null | docker import - empty; docker create --name mine empty none")
    machine.sh(mount)

    def advice() -> str | Waiting:
        step = wait_identity(machine, "blocked")
        return (
            step["fix"] if step["sentence"].endswith("outside that disk: mine") else Waiting(step)
        )

    machine.sh(wait_until(advice, 90, "it to be named").partition(": ")[2], timeout_s=90)


def lose_disk(server: Machine, machine: Machine) -> None:
    """As docs/troubleshooting.md says, it joins as a new node, with the labels of the old one."""
    old_id = cluster.swarm(machine)["NodeID"]
    machine.kill()
    disk_of(machine).unlink()
    machine.boot()
    assert "remove it from /etc/fstab" in wait_identity(machine, "blocked")["fix"]
    machine.sh(f": >/etc/fstab; {printed(PAGE, 'daemon-reload')}")
    give_up = printed(PAGE, "rm /etc")

    def still_asks() -> bool | Waiting:
        fix = wait_identity(machine, "blocked")["fix"]
        return give_up in fix or Waiting(fix)

    wait_until(still_asks, 90, "it to ask for its disk all the same")
    machine.sh(give_up)
    cluster.wait_ready([machine])
    new_id = cluster.swarm(machine)["NodeID"]
    assert new_id != old_id
    label = f"docker node inspect --format '{{{{.Spec.Labels}}}}' {new_id}"
    wait_until(lambda: "tier:db" in server.sh(label), 120, "its label")


def move_data(machine: Machine, node_id: str) -> None:
    """As docs/settings.md says, and the node stays the same one."""
    old, new = f"{MOUNT_POINT}/docker", "/var/lib/docker/moved"
    machine.sh(
        "nodeagent pause to move data; systemctl stop docker.socket docker; "
        f"cp -a {old} {new}; sed -i s:{old}:{new}: {paths.DAEMON_JSON}; "
        "systemctl start docker; nodeagent resume",
        timeout_s=120,
    )
    cluster.wait_ready([machine])
    assert machine.sh(f"cat {DATA.replace(old, new)}") == machine.name
    assert machine.sh("docker info --format '{{.DockerRootDir}} {{.Swarm.NodeID}}'") == (
        f"{new} {node_id}"
    )


def miss_own_state(machine: Machine) -> None:
    """Have a node forget who it is, because that is on a disk that is away, and know it again."""
    before = machine.read(str(paths.IDENTITY))
    machine.run("systemctl", "stop", paths.AGENT_UNIT, paths.CONSUL_UNIT, timeout_s=60)
    disk = machine.volumes / own(machine, "var/lib/docker/NAME-state.img")
    state = machine.state
    run("truncate", "--size=1G", disk)
    run("mkfs.ext4", "-q", "-d", state, disk, timeout_s=60)
    missing_disk = disk.rename(f"{disk}.away")
    unit = f"[Mount]\nWhat=/var/lib/docker/{disk.name}\nWhere={paths.STATE}\nOptions=loop\n"
    machine.write(str(paths.UNITS / "var-lib-nodeagent.mount"), unit)
    machine.sh(f"umount {paths.STATE}; systemctl daemon-reload; systemctl start nodeagent")
    step = wait_identity(machine, "blocked")
    assert f"is not mounted: /var/lib/docker/{disk.name} at {paths.STATE}" in step["sentence"]
    assert machine.sh(f"ls -A {paths.STATE}") == "", "something was written below the mount point"

    missing_disk.rename(disk)
    machine.run("systemctl", "start", str(paths.STATE))
    cluster.wait_ready([machine])
    assert machine.read(str(paths.IDENTITY)) == before
