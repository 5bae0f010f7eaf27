"""Only missing layers are sent, once, and each server has them whole or not at all."""

import random
from contextlib import nullcontext
from dataclasses import replace

import pytest

from nodeagent.core.advice import as_text
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.deploy.build.local_image import LocalImage, LocalLayer, gzipped
from nodeagent.laptop.deploy.build.upload import Upload
from nodeagent.machine.image_store import manifests, references
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.swarm_listing import SwarmListing
from tests.unit.laptop.deploy.build.stores import Stores, local_image

SERVERS = ("s1", "s2", "s3")
NODES = [*(SwarmNode(it, it, "manager", "ready") for it in SERVERS)]
NODES.append(SwarmNode("w1", "w1", "worker", "ready"))
BASE, CODE = random.Random(1).randbytes(3 << 20), b"print(1)"


@pytest.fixture
def stores(tmp_path, monkeypatch):
    return Stores(NODES, tmp_path, monkeypatch)


def upload(stores):
    return Upload(stores.cluster, SwarmListing([], [], NODES))


def holders(stores, digest):
    return tuple(name for name, store in stores.of.items() if store.is_complete(digest))


def test_each_layer_leaves_the_computer_once_and_reaches_all_servers(stores):
    sent = []
    first = upload(stores).send({it: local_image(BASE, CODE, sent=sent) for it in ("a", "b")})
    assert first["a"] == first["b"]
    assert upload(stores).send({"a": local_image(BASE, CODE, sent=sent)})["a"] == first["a"]
    second = upload(stores).send({"a": local_image(BASE, b"print(2)", sent=sent)})
    assert sorted(sent) == sorted([BASE, CODE, b"print(2)"])
    assert holders(stores, first["a"]) == holders(stores, second["a"]) == SERVERS


def test_an_image_for_two_architectures_is_an_index(stores):
    configs = [local_image(CODE, architecture=it).configs[0] for it in ("amd64", "arm64")]
    image = replace(local_image(CODE), configs=configs)
    digest = upload(stores).send({"a": image})["a"]
    assert holders(stores, digest) == SERVERS
    assert stores.of["s3"].manifest(digest)[0] == manifests.INDEX


def test_a_server_that_was_away_copies_from_the_others(stores):
    stores.unreachable = {"s1"}
    digest = upload(stores).send({"a": local_image(BASE)})["a"]
    assert holders(stores, digest) == ("s2", "s3")
    stores.unreachable, sent = set(), []
    upload(stores).send({"a": local_image(BASE, sent=sent)})
    assert (holders(stores, digest), sent) == (SERVERS, [])


@pytest.mark.parametrize("cut_at", [0, 2, 4, 20, 1 << 20, -12, -5])
def test_a_broken_connection_leaves_no_blob_and_the_next_upload_succeeds(stores, cut_at):
    stores.cut_at = cut_at
    with pytest.raises(HostError):
        upload(stores).send({"a": local_image(BASE)})
    assert [store.digests() for store in stores.of.values()] == [set()] * 4
    stores.cut_at = None
    assert holders(stores, upload(stores).send({"a": local_image(BASE)})["a"]) == SERVERS


def test_a_layer_with_other_content_than_its_digest_is_not_stored(stores):
    def open_layers(_digests):
        return nullcontext([LocalLayer(manifests.digest_of(CODE), 5, lambda: gzipped([b"other"]))])

    with pytest.raises(HostError, match="does not match its digest"):
        upload(stores).send({"a": LocalImage(local_image(CODE).configs, open_layers)})
    assert stores.of["s1"].digests() == set()


def test_any_server_without_room_refuses_before_a_byte_is_stored(stores):
    stores.room = {"s3": len(BASE) - 1}
    with pytest.raises(RefusedError, match="s3 has no room"):
        upload(stores).send({"a": local_image(BASE)})
    assert stores.of["s1"].digests() == set()


def test_a_node_that_cannot_pull_is_named_with_the_upgrade(stores):
    stores.old = {"w1"}
    with pytest.raises(RefusedError, match="w1") as raised:
        upload(stores).send({"a": local_image(CODE)})
    assert as_text(raised.value.advice).endswith("nodeagent push demo --upgrade")


def test_nothing_is_sent_to_a_cluster_without_certificates(stores):
    stores.cluster.directory.has_security_off = lambda: True
    with pytest.raises(RefusedError, match="security: off"):
        upload(stores).send({"a": local_image(CODE)})
    assert stores.of["s1"].digests() == set()


def test_a_collection_spares_an_upload_until_it_is_finished(stores):
    running = upload(stores)
    digest = running.send({"a": local_image(BASE, CODE)})["a"]
    for name in SERVERS:
        stores.of[name].collect(set)
    assert holders(stores, digest) == SERVERS
    running.finish()
    stores.of["s2"].collect(set)
    assert stores.of["s2"].digests() == set()
    lost = manifests.digest_of(b"never sent")
    assert upload(stores).keep([digest, lost]) == {lost}
    assert holders(stores, digest) == SERVERS


@pytest.mark.parametrize(("state", "nodes"), [("running", []), ("rejected", [*SERVERS, "w1"])])
def test_an_unchanged_directory_is_unpacked_if_its_service_cannot_start(stores, state, nodes):
    digest = manifests.digest_of(b"directory")
    mount = {"Type": "bind", "Source": references.directory_path(digest), "Target": "/srv"}
    spec = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "web", "Mounts": [mount]}}}
    service = SwarmService({"ID": "web", "Spec": spec})
    task = {"ID": "t", "ServiceID": "web", "NodeID": "w1", "DesiredState": "running"}
    swarm = SwarmListing([service], [SwarmTask({**task, "Status": {"State": state}})], NODES)
    Upload(stores.cluster, swarm).prepare_nodes([service])
    assert stores.prepared == {node: [digest] for node in nodes}
