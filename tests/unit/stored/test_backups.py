"""The backups of the cluster. tests/contract/test_stored_repositories.py has those of volumes."""

from __future__ import annotations

import json

from nodeagent.core import paths
from nodeagent.machine.backup import file_format
from nodeagent.machine.swarm.raft_objects import list_objects
from nodeagent.shared.backups import backup_names
from nodeagent.shared.records.backup_records import BackupIndex
from nodeagent.shared.swarm_listing import SwarmListing
from tests.stored_samples import BOOTSTRAP, KEYS, VERSIONS, VOLUME_BACKUPS, since
from tests.unit.machine.swarm.test_raft_objects import placement_of


def newest(sample):
    index = BackupIndex.parse(sample.entries[KEYS.backup_index].value)
    return sample.path / "backups" / index.backups[-1].name


@since(BOOTSTRAP)
def test_the_manifest_describes_the_cluster(sample):
    manifest = sample.read_backup(newest(sample)).manifest
    assert (manifest.cluster, manifest.node) == ("demo", "server1")
    assert manifest.nodeagent.startswith(VERSIONS[sample.commit])
    assert backup_names.taken_at(newest(sample).name) == int(manifest.taken_at)
    assert {(each.name, each.is_server, each.swarm_node_id) for each in manifest.nodes} == {
        ("server1", True, sample.node("server1").id),
        ("worker1", False, sample.node("worker1").id),
    }
    swarm_id = json.loads(sample.entries[f"{KEYS.prefix}swarm/state"].value)["swarm_id"]
    assert (manifest.lineage, manifest.restored_at) == (backup_names.lineage_id(swarm_id, 0), 0)


@since(VOLUME_BACKUPS)
def test_the_manifest_lists_the_repository_with_the_volume(sample):
    manifest = sample.read_backup(newest(sample)).manifest
    [repository] = [each for each in manifest.repositories if each.volumes]
    assert (repository.node, [each.name for each in repository.volumes]) == (
        "worker1",
        [*sample.directories, "shop_data"],
    )
    assert (sample.path / "storage/demo" / repository.name).is_dir()


@since(BOOTSTRAP)
def test_a_backup_has_the_service_and_the_value_of_its_secret(sample):
    backup = sample.read_backup(newest(sample))
    container = backup.services["shop_db"].template.container
    assert container["Env"] == ["RELEASE=1"]
    [secret] = container["Secrets"]
    assert backup.store.data("secret", secret["SecretID"]) == b"hush"


@since(BOOTSTRAP)
def test_a_backup_has_the_spec_the_keys_and_consuls_data(sample):
    backup = sample.read_backup(newest(sample))
    assert backup.spec == sample.read("server1", paths.SPEC)
    assert backup.secrets == sample.read("server1", paths.SECRETS)
    assert file_format.is_snapshot_whole(backup.consul)
    key = f"{KEYS.prefix}swarm/state"
    values = file_format.snapshot_json_values(backup.consul, KEYS.prefix)
    assert values[key] == sample.entries[key].value


@since(VOLUME_BACKUPS)
def test_the_swarms_log_lists_the_services_as_the_api_did(sample):
    backup = sample.read_backup(newest(sample))
    logged = SwarmListing.of(list_objects(backup.store)).by_name
    assert any(service.template.mounts for service in backup.services.values())
    for name, service in backup.services.items():
        assert placement_of(logged[name]) == placement_of(service)
