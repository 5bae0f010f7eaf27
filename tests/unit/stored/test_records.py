"""The records in Consul's keys, in the Swarm's labels and in a node's files.

Most readers take a record that they cannot parse as a missing one, so a fault would be silent.
"""

from __future__ import annotations

import json
from fnmatch import fnmatch

import pytest

from nodeagent.agent.features.cluster_backups.schedule import BackupState
from nodeagent.agent.features.drain.service_updates import MoveRecord
from nodeagent.agent.features.volumes.schedule import BlockedVolumes
from nodeagent.agent.steps.identity import IdentityRecord
from nodeagent.agent.steps.saved_labels import SavedLabels
from nodeagent.agent.steps.secrets import TokensFile
from nodeagent.core import json_records, paths
from nodeagent.laptop.push import serial
from nodeagent.shared.backups import backup_names, storage
from nodeagent.shared.records import volume_records
from nodeagent.shared.records.backup_records import BackupClaim, BackupIndex
from nodeagent.shared.records.drain_records import (
    Cordon,
    DrainRequest,
    DrainStatus,
    availability_without_cordon,
)
from nodeagent.shared.records.self_test_records import SelfTest
from nodeagent.shared.records.swarm_records import SwarmRecord
from nodeagent.spec import cluster_secrets
from nodeagent.spec.daemon_json import EngineOptionsRecord
from nodeagent.spec.worker_requests import TokenRequest
from tests.stored_samples import BOOTSTRAP, FIRST, KEYS, MACHINE_LIST, PKI, VOLUME_BACKUPS, since

IN_CONSUL = {
    KEYS.backup_claim: BackupClaim,
    KEYS.backup_errors: BackupIndex,
    KEYS.backup_index: BackupIndex,
    KEYS.drain_request("*"): DrainRequest,
    KEYS.drain_status("*"): DrainStatus,
    KEYS.first_token_request("*"): TokenRequest,
    KEYS.local_volumes("*"): volume_records.LocalVolumes,
    KEYS.move_record("*"): MoveRecord,
    KEYS.node_volumes("*"): volume_records.NodeVolumes,
    KEYS.repository("*"): volume_records.RepositoryRecord,
    KEYS.storage_maintenance: volume_records.RepositoryMaintenance,
    KEYS.volume_credentials: volume_records.Credentials,
    KEYS.volume_grant("*"): volume_records.Grant,
    KEYS.volume_locations: volume_records.LocationHistory,
    KEYS.volume_restore("*"): volume_records.VolumeRestore,
    f"{KEYS.prefix}swarm/places/*": SavedLabels,
}
IN_FILES = {
    paths.BACKUP_STATE: BackupState,
    paths.BLOCKED_VOLUMES: BlockedVolumes,
    paths.CONSUL_TOKENS: TokensFile,
    paths.ENGINE_RECORD: EngineOptionsRecord,
    paths.IDENTITY: IdentityRecord,
    paths.PUSH_CHANGED: serial._LastPushes,
    paths.PUSH_SERIALS: serial._LastPushes,
    paths.SELF_TEST: SelfTest,
    paths.VOLUMES_GRANT: volume_records.Grant,
    paths.VOLUMES_REPORT: volume_records.VolumeReport,
}
#: The keys that no reader needs any more.
UNUSED = {"pruned_at"}  # of 0.3.0: the schedule of the daily maintenance starts again


def lost_values(stored, kept, path=""):
    """Yield the paths of the values that `kept` lacks or has changed. It may have more keys."""
    if isinstance(stored, dict) and isinstance(kept, dict):
        for key, value in stored.items():
            if key in kept:
                yield from lost_values(value, kept[key], f"{path}.{key}")
            elif value and key not in UNUSED:
                yield f"{path}.{key}"
    elif isinstance(stored, list) and isinstance(kept, list) and len(stored) == len(kept):
        for each, other in zip(stored, kept, strict=True):
            yield from lost_values(each, other, path)
    elif stored != kept:
        yield path


def lost_by_rewriting(record_type, text):
    rewritten = json_records.dump(json_records.load(record_type, text))
    return list(lost_values(json.loads(text), json.loads(rewritten)))


@since(FIRST)
def test_a_record_in_consul_keeps_its_values(sample):
    lost = {
        key: lost_by_rewriting(record_type, entry.value)
        for pattern, record_type in IN_CONSUL.items()
        for key, entry in sample.entries.items()
        if fnmatch(key, pattern)
    }
    assert lost
    assert {key: values for key, values in lost.items() if values} == {}


@since(FIRST)
@pytest.mark.parametrize("node", ["server1", "worker1"])
def test_a_record_in_a_file_keeps_its_values(sample, node):
    lost = {
        path: lost_by_rewriting(record_type, sample.read(node, path))
        for path, record_type in IN_FILES.items()
        if sample.file(node, path).exists()
    }
    assert lost
    assert {path: values for path, values in lost.items() if values} == {}


@since(FIRST)
def test_the_swarm_is_known_to_be_published(sample):
    of_servers = SwarmRecord.parse(sample.entries[f"{KEYS.prefix}swarm/state"])
    of_workers = SwarmRecord.parse(sample.entries[f"{KEYS.prefix}worker/swarm"])
    assert of_servers
    assert of_workers
    assert (of_servers.phase, of_servers.node) == ("published", "server1")
    assert of_workers.swarm_id == of_servers.swarm_id
    assert of_workers.worker_token.reveal().startswith("SWMTKN-1-")


@since(FIRST)
def test_the_servers_can_unseal_the_workers_token(sample):
    request = TokenRequest.parse(sample.entries[KEYS.first_token_request("worker1")].value)
    generated = cluster_secrets.unseal(sample.secrets, request.sealed, PKI)
    assert generated
    token = cluster_secrets.node_token(generated, "worker1")
    assert token.reveal() == json.loads(sample.read("worker1", paths.CONSUL_TOKENS))["token"]


@pytest.mark.parametrize("sample", [BOOTSTRAP, MACHINE_LIST], indirect=True)
def test_a_drain_can_be_ended(sample):
    request = DrainRequest.parse(sample.entries[KEYS.drain_request("worker1")].value)
    node = sample.node("worker1")
    cordon = Cordon.from_node(node)
    assert (cordon.id, cordon.reason) == (request.id, "asked")
    assert (node.availability, availability_without_cordon(node)) == ("drain", "active")


@since(VOLUME_BACKUPS)
def test_a_node_keeps_its_repository_and_its_credentials(sample):
    grant = json_records.load(volume_records.Grant, sample.read("worker1", paths.VOLUMES_GRANT))
    secret = sample.read("worker1", paths.VOLUMES_SECRET)
    assert grant.repository == backup_names.repository_name("worker1", secret)
    assert grant.password == backup_names.password(sample.secrets, grant.repository)
    variables = storage.with_credentials("rest:", grant.credentials).variables
    assert {name: value.reveal() for name, value in variables.items()} == {
        "RESTIC_REST_USERNAME": "demo",
        "RESTIC_REST_PASSWORD": "hush-hush-4711",
    }
