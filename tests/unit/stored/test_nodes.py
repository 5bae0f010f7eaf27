"""A node's spec, secrets and state, and the cluster directory."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest

from nodeagent.agent import timeline
from nodeagent.agent.converge import pause
from nodeagent.agent.features.room import ORIGINS_FILE, ImageOrigins
from nodeagent.agent.features.volumes.location import identity
from nodeagent.agent.steps.identity import IdentityRecord
from nodeagent.core import paths
from nodeagent.diagnose.baseline.snapshots import SnapshotHistory
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.directory.fingerprints import fingerprints_of_secrets
from nodeagent.laptop.push import serial
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.volumes.listings import Volume
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.cluster_secrets import NodeTokens
from nodeagent.spec.daemon_json import EngineOptionsRecord
from nodeagent.spec.spec import Spec
from tests.stored_samples import (
    ARCHIVES,
    BOOTSTRAP,
    FIRST,
    KEYS,
    MACHINE_LIST,
    PKI,
    ROLLBACK,
    VERSIONS,
    VOLUME_BACKUPS,
    since,
)

NODES = {"server1": ("server", "10.10.0.11"), "worker1": ("worker", "10.10.0.21")}
each_node = pytest.mark.parametrize("node", NODES)


def spec_of(sample, node):
    return spec.parse(sample.read(node, paths.SPEC), "node.yaml", Spec)


def secrets_of(sample, node):
    role = spec_of(sample, node).role
    return cluster_secrets.parse(sample.read(node, paths.SECRETS), "secrets.json", role, PKI)


def files_of(sample, node):
    return Mock(read=lambda path: LocalFiles().read(sample.file(node, path)))


def directory_of(sample):
    return ClusterDirectory(sample.path / "demo", LocalFiles())


def test_every_archive_is_tested():
    assert {path.name for path in ARCHIVES.iterdir()} == {f"{each}.tar.xz" for each in VERSIONS}


# -- Nodes


@since(FIRST)
@each_node
def test_the_spec_has_its_settings(sample, node):
    found = spec_of(sample, node)
    assert (found.cluster, found.role, found.servers) == ("demo", NODES[node][0], 1)
    assert (found.join, found.is_secured) == (("10.10.0.11",), True)
    assert found.engine.log.max_size == "7m"
    assert found.engine.log.max_file == (4 if sample.has(VOLUME_BACKUPS) else 10)


@since(FIRST)
@each_node
def test_the_secrets_give_the_keys_that_consul_was_using(sample, node):
    keys = cluster_secrets.derive_keys(secrets_of(sample, node), PKI)
    keyring = json.loads(sample.read(node, paths.CONSUL_KEYRING))
    assert [key.reveal() for key in keys.gossip] == keyring
    own_tokens = NodeTokens.parse(sample.read(node, paths.NODE_TOKEN))
    token = cluster_secrets.own_token(keys, own_tokens, node)
    assert token.reveal() == json.loads(sample.read(node, paths.CONSUL_TOKENS))["token"]


@pytest.mark.parametrize("sample", [FIRST], indirect=True)
def test_consul_has_the_secrets_after_a_rotation(sample):
    text = sample.entries[KEYS.server_secrets].value
    secrets = cluster_secrets.parse(text, "Consul", "server", PKI)
    assert secrets == secrets_of(sample, "server1")
    assert isinstance(secrets, cluster_secrets.ServerSecrets)
    assert (secrets.cluster_key, list(secrets.rotated)) == (sample.secrets.cluster_key, ["gossip"])


@since(FIRST)
@each_node
def test_the_state_belongs_to_its_machine(sample, node):
    record = IdentityRecord.parse(sample.read(node, paths.IDENTITY))
    assert (record.cluster, record.hostname, record.security) == ("demo", node, "on")
    assert (record.role, record.address) == NODES[node]
    assert record.machine_id == sample.read(node, paths.MACHINE_ID).strip()
    assert record.instance == sample.read(node, paths.INSTANCE_ID).strip()


@since(FIRST)
def test_a_paused_node_stays_paused(sample):
    found = pause.read(files_of(sample, "worker1"))
    assert (found.by, found.reason) == ("root", "slow disks")
    assert pause.read(files_of(sample, "server1")) is None


@since(FIRST)
def test_the_engines_options_are_known_to_be_ours(sample):
    record = EngineOptionsRecord.parse(sample.read("worker1", paths.ENGINE_RECORD))
    written = json.loads(sample.read("worker1", paths.DAEMON_JSON))
    assert record.options["log-opts max-size"] == written["log-opts"]["max-size"] == "7m"


@since(FIRST)
@each_node
def test_the_timeline_has_the_first_boot(sample, node):
    [boot] = timeline.read(files_of(sample, node))
    assert boot.node == node
    assert {"identity", "consul"} <= boot.steps.keys()


@pytest.mark.parametrize("sample", [BOOTSTRAP, MACHINE_LIST], indirect=True)
def test_the_baseline_has_the_engines_options(sample):
    history = SnapshotHistory.parse(sample.read("server1", paths.SNAPSHOTS))
    assert str(paths.DAEMON_JSON) in str(history.as_of(history.first_at))


@since(VOLUME_BACKUPS)
def test_the_images_that_the_owner_has_loaded_are_still_protected(sample):
    origins = ImageOrigins.parse(sample.read("worker1", ORIGINS_FILE))
    assert (len(origins.added_manually), origins.pulled_by_swarm) == (2, {})


@since(ROLLBACK)
def test_a_volume_has_the_identity_that_the_servers_know(sample):
    volume = Volume({"Driver": "local", "Mountpoint": "/var/lib/docker/volumes/shop_data/_data"})
    known = sample.locations.history.volumes["shop_data"].identity
    assert identity.read(files_of(sample, "server1"), volume) == known != ""
    assert identity.read(files_of(sample, "worker1"), volume) not in (known, "", None)


# -- The cluster directory


@since(FIRST)
def test_the_directory_has_the_clusters_keys(sample):
    directory = directory_of(sample)
    assert sample.secrets.cluster_key == secrets_of(sample, "server1").cluster_key
    assert not directory.has_other_key()
    for node in NODES:
        assert directory.fingerprints() & fingerprints_of_secrets(sample.read(node, paths.SECRETS))


@since(FIRST)
def test_the_directory_has_the_settings_of_the_nodes(sample):
    file, node = directory_of(sample).cluster_yaml(), spec_of(sample, "server1")
    assert file.parse_for(node).engine.log.max_size == "7m"
    assert file.differing_keys(node) == []


@since(MACHINE_LIST)
def test_the_directory_lists_the_machines(sample):
    directory = directory_of(sample)
    directory.check_files()
    machines = directory.machines()
    assert {each.name: (each.role, each.address) for each in machines} == NODES
    assert [each.login.host for each in machines] == ["192.0.2.11", "192.0.2.21"]


@since(VOLUME_BACKUPS)
def test_the_directory_knows_the_last_push_and_needs_no_secrets_for_the_fingerprints(sample):
    directory = directory_of(sample)
    recorded = json.loads(sample.read("server1", paths.PUSH_SERIALS))["pushes"]["worker1"]
    assert serial.read(directory) == serial.Push(1, recorded["id"])
    directory.secrets_file.unlink()
    assert directory.fingerprints() == fingerprints_of_secrets(
        sample.read("server1", paths.SECRETS)
    )
