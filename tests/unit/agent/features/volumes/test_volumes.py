"""Each node gets the password of its own repository."""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.features.volumes import schedule
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Secret
from nodeagent.machine.model import Op
from nodeagent.shared.backups.backup_names import password
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import GrantedSave
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.keys import Backups, Volumes
from tests.unit.clusters.native import cycle, ready_cluster, run_until_idle
from tests.unit.fakes import World


def with_repository(world: World, repository: str | None) -> World:
    for machine in world.machines.values():
        machine.spec = replace(
            machine.spec, backups=Backups(volumes=Volumes(repository=repository))
        )
    run_until_idle(world)
    return world


def test_a_password_is_what_the_manual_derives_with_openssl() -> None:
    """printf 'restic cluster' | openssl dgst -sha256 -hmac key"""
    assert password(ServerSecrets(Secret("key"), (), {}), "cluster") == (
        "d770c86cc341a901fb8450a547892b8320dfb0e534729aad9526d7c2987709b7"
    )


def test_a_machine_with_the_name_of_another_never_uses_its_repository() -> None:
    world = with_repository(ready_cluster(), "/mnt/away")
    grants = [schedule.read_grant(each.files) for each in world.machines.values()]
    assert len({grant.password for grant in grants if grant}) == len(world.machines)
    worker = world.machines["worker21"]
    former = schedule.read_grant(worker.files)
    for file in (paths.VOLUMES_SECRET, paths.VOLUMES_GRANT):
        worker.files.remove(file)
    cycle(worker)
    assert schedule.read_grant(worker.files) is None
    run_until_idle(world)
    assert schedule.read_grant(worker.files) not in (None, former)

    with_repository(world, None)
    assert schedule.read_grant(worker.files) is None


def test_a_node_that_a_full_disk_blocks_still_learns_of_a_move() -> None:
    worker = with_repository(ready_cluster(), "/mnt/away").machines["worker21"]
    stored = schedule.read_grant(worker.files)
    grant = replace(stored, saves=(GrantedSave("1", ("tables",), "wait"),))
    key = KvKeys(worker.spec.key_prefix).volume_grant("worker21")
    worker.host.consul.transact(Op("set", key, json_records.dump(grant)))
    worker.files.write(paths.VOLUMES_RESERVE, "-", 0o600)
    worker.files.free_space_bytes = 0
    schedule.VolumesTimer(worker.host).after_round(worker.spec, cycle(worker))
    assert schedule.read_grant(worker.files) == grant
    assert not worker.files.exists(paths.VOLUMES_RESERVE)
