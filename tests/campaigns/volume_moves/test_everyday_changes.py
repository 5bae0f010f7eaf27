"""A database is moved off a full disk, rolled back and renamed. Each step needs the last."""

from __future__ import annotations

import pytest

from tests.campaigns.restore import site
from tests.campaigns.volume_moves import advice
from tests.lab.rig import data_disks, images
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import volumes
from tests.lab.standins import registry

pytestmark = pytest.mark.in_order

DISK = data_disks.MOUNT_POINT
PIN = "node.labels.nodeagent.data.site_database==true"
PRIVATE_IMAGE = f"{registry.ENDPOINT}/private:1"
#: As on a machine with one disk, the agent's files and temporary files share that of Docker.
ONE_DISK = f"""
for path in /var/lib/nodeagent /tmp /var/tmp; do
    mkdir -p $path {DISK}$path; chmod --reference $path {DISK}$path; mount --bind {DISK}$path $path
done
"""
FILL = f"for size in 1M 1k 1k; do sync; dd if=/dev/zero of=$(mktemp -p {DISK}) bs=$size || :; done"


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    def prepare(machine: Machine) -> None:
        registry.trust(machine, authority)
        if machine.name != "server1":
            data_disks.attach_disk(machine, by_fstab=True)

    with (
        registry.started(lab, tmp_path_factory.mktemp("registry")) as authority,
        volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made,
    ):
        made.rent({"server1": 11, "worker1": 21, "worker2": 22}, prepare=prepare)
        made["worker2"].sh(ONE_DISK)
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        site.deploy(made["server1"], "node.hostname==worker1")
        site.create_tables(made["worker1"])
        advice.wait_recorded(made["server1"], "site_tables", "worker1")
        site.back_up(made)
        yield made


def runs_release(node: Machine, release: int) -> bool:
    script = "docker inspect -f '{{.Config.Env}}' $(docker ps -qf name=site_db -f health=healthy)"
    return f"RELEASE={release}" in node.sh(script, check=False)


def test_an_interrupted_command_that_waits_for_a_lock_ends_on_its_server_too(owner):
    """The move cannot proceed while its source is paused. It is cancelled in spite of its lock."""
    laptop, server, source = owner.laptop, owner["server1"], owner["worker1"]
    source.sh("nodeagent pause")
    laptop.must(
        "nodeagent move demo site_db worker2 --yes >move 2>&1 & "
        "until grep -q copying move; do sleep 0.2; done\n"
        "nodeagent restore demo site_db --yes >restore 2>&1 & "
        "until grep -q 'move site_db worker2.*has locked' restore; do sleep 0.2; done\n"
        "kill $!; ! wait $!"
    )
    is_waiting = "pgrep -f 'nodeagent restor[e]'"
    wait_until(lambda: not server.sh(is_waiting, check=False), 60, "the relayed command to end")
    laptop.must("nodeagent move demo site_db worker1")
    source.sh("nodeagent resume")
    assert advice.labelled(server, "site_tables") == ["worker1"]


def move_off_full_disk(owner: volumes.Owner, full: Machine, target: Machine) -> str:
    with volumes.writing([full, target], "site_db") as writes:
        full.sh(FILL, timeout_s=300)
        said = owner.laptop.must(f"nodeagent move demo site_db {target.name}")
    full.sh(f"rm {DISK}/tmp.*")
    assert writes.rows <= volumes.written_rows(target, "site_db")
    return said


def test_a_database_is_moved_off_dockers_full_disk(owner):
    said = move_off_full_disk(owner, owner["worker1"], owner["worker2"])
    assert "is back" not in said
    assert "site_db" in owner["worker1"].sh("docker ps"), "the Engine has updated its list"


def test_a_database_is_moved_off_a_machine_whose_only_disk_is_full(owner):
    site.back_up(owner)
    move_off_full_disk(owner, owner["worker2"], owner["server1"])
    owner.laptop.must("nodeagent status demo --wait --timeout 180")


def test_a_rollback_after_a_move_or_a_restore_brings_the_previous_release(owner):
    server, worker = owner["server1"], owner["worker2"]
    update = "docker service update --quiet --env-add"
    server.sh(f"{update} RELEASE=1 site_db", timeout_s=180)
    for command in ("move demo site_db worker2", "restore demo site_db"):
        server.sh(f"{update} RELEASE=2 site_db", timeout_s=180)
        site.back_up(owner)
        owner.laptop.must(f"nodeagent {command}")
        volumes.wait_released(server)
        with volumes.writing([worker], "site_db") as writes:
            server.sh("docker service rollback --detach site_db")
            wait_until(lambda: runs_release(worker, 1), 120, "the previous release")
        assert writes.rows <= volumes.written_rows(worker, "site_db")
        placement = server.sh(
            "docker service inspect -f '{{.Spec.TaskTemplate.Placement}}' site_db"
        )
        assert PIN in placement


def test_a_renamed_stack_keeps_every_row(owner):
    server, worker = owner["server1"], owner["worker2"]
    site.back_up(owner)
    with volumes.writing([worker], "site_db") as writes:
        pass
    server.sh("docker stack rm site")
    current, _older = owner.refused("nodeagent restore demo site --as shop")
    owner.laptop.must(current)
    site.deploy(server, "node.hostname==worker2", "shop")
    assert writes.rows <= volumes.written_rows(worker, "shop_db")


def test_the_new_node_pulls_a_private_image_before_the_service_stops(owner, tmp_path):
    server, worker = owner["server1"], owner["worker2"]
    registry.push(
        owner.lab, registry.rebuilt(images.box_archive(), tmp_path / "new"), PRIVATE_IMAGE
    )
    user, _, password = registry.ACCOUNT.partition(":")
    server.sh(f"echo {password} | docker login -u {user} --password-stdin {registry.ENDPOINT}")
    options = "--with-registry-auth --constraint node.hostname==server1 --mount src=notes,dst=/d"
    create = volumes.CREATE.replace("--no-resolve-image", options)
    server.sh(f"{create} --name notes --stop-signal KILL {PRIVATE_IMAGE} sleep 1d")
    server.sh(f"docker logout {registry.ENDPOINT}")
    advice.wait_recorded(server, "notes", "server1")
    owner.laptop.must("nodeagent move demo notes worker2")
    events = "docker events --since 1 --until 0s --format '{{.TimeNano}}' --filter"
    pulled_at = worker.sh(f"{events} event=pull").split()[0]
    stopped_at = server.sh(f"{events} event=die --filter label=com.docker.swarm.service.name=notes")
    assert int(pulled_at) < int(stopped_at)
    assert server.sh("nodeagent consul kv get -recurse nodeagent/demo/volumes/logins") == ""
