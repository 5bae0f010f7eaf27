"""Copies, collects and checks images: real stores, in a simulated cluster."""

import base64
import contextlib
import itertools
import json
import zlib
from dataclasses import replace

import pytest

from nodeagent.agent.features.cluster_backups import image_backups
from nodeagent.agent.features.images import records, retention, store_job
from nodeagent.agent.features.images.records import JobReport, LostImage
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.image_store import peers
from nodeagent.machine.image_store import store as store_module
from nodeagent.machine.image_store.manifests import digest_of
from nodeagent.machine.image_store.store import ClusterImages
from nodeagent.machine.model import Op
from nodeagent.machine.swarm.nodes import DAMAGED_COPY_LABEL
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmTask
from nodeagent.shared.needed_images import needed_digests
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.swarm_records import SwarmKeys, record_text
from tests.unit.agent.features.images.services import A, B, C, run_only, spec
from tests.unit.clusters.native import SERVER_ADDRESSES, ready_cluster
from tests.unit.machine.image_store.stored import put_image


class Server:
    """server11, with its own store and those of the other two."""

    def __init__(self, directory):
        self.world = ready_cluster()
        self.machine = self.world.machines["server11"]
        self.engine = self.machine.engine
        self.keys = KvKeys(self.machine.spec.key_prefix)
        self.stores = {each: ClusterImages(directory / each) for each in SERVER_ADDRESSES}
        self.store, _, self.other = self.stores.values()

    @contextlib.contextmanager
    def open_blob(self, digest, address):
        if address not in self.stores:
            raise ConnectionRefusedError("refused")
        yield self.stores[address].size(digest), self.stores[address].read(digest)

    def run(self, after_s=0):
        self.machine.clock.wait(after_s)
        store_job.StoreJob(self.machine.spec, self.machine.host, self.store).run()
        return records.read_report(self.machine.files, records.STORE_REPORT)

    def store_releases(self, *specs):
        texts = [json.dumps({"services": {"shop_web": {"spec": each}}}) for each in specs]
        data = [base64.b64encode(zlib.compress(text.encode())).decode() for text in texts]
        configs = [{"Spec": {"Labels": {STACK_LABEL: "shop"}, "Data": each}} for each in data]
        self.engine.query = lambda _path: configs

    def put(self, key, text):
        self.machine.consul.transact(Op("set", key, text))

    def record_restore(self, *, is_done):
        record = RestoreRecord("0" * 64, 1, 2, "server11", "10.10.0.11", is_done)
        self.put(self.keys.restored, json_records.dump(record))

    def publish_swarm(self, swarm_id):
        self.put(
            SwarmKeys.from_spec(self.machine.spec).state, record_text("published", "s", swarm_id)
        )


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = Server(tmp_path)
    monkeypatch.setattr(peers, "open_blob", server.open_blob)
    monkeypatch.setattr(store_module, "room_in", lambda _path: 1 << 30)
    monkeypatch.setattr(store_module.os, "fsync", lambda _file: None)
    return server


def test_services_their_running_tasks_and_releases_need_digests(server):
    run_only(server.world, spec(A, name="blog_web"), spec(directory=B, name="blog_web"))
    server.store_releases(spec(C), spec())
    server.engine.swarm_service_tasks = lambda: [
        SwarmTask({"Spec": spec(image)["TaskTemplate"], "Status": {"State": state}})
        for image, state in ((A, "running"), (B, "shutdown"))
    ]
    assert needed_digests(server.engine) == {"blog": {A, B}, "shop": {C}, "": {A}}


def test_a_new_server_copies_what_services_and_releases_need(server):
    running, earlier, unneeded = (put_image(server.other, b"base", it) for it in (b"1", b"2", b"3"))
    run_only(server.world, spec(running))
    server.store_releases(spec(earlier))
    assert server.run() == JobReport()
    assert list(map(server.store.is_complete, (running, earlier, unneeded))) == [True, True, False]
    assert list((server.store.root / "leases").iterdir()) == []


def test_after_30_releases_only_the_kept_ones_are_stored(server):
    specs = []
    for number in range(30):
        specs.append(spec(put_image(server.store, b"base", b"%d" % number)))
        run_only(server.world, *reversed(specs[-2:]))
        server.store_releases(*specs[-5:])
        server.run()
    for number in range(25, 30):
        put_image(server.other, b"base", b"%d" % number)
    assert server.store.digests() == server.other.digests()


def test_a_damaged_blob_is_replaced_within_a_day(server):
    put_image(server.other, b"layer")
    run_only(server.world, spec(put_image(server.store, b"layer")))
    server.run()
    path = server.store.path(digest_of(b"layer"))
    path.write_bytes(b"wrong")
    server.run(3600)
    assert path.read_bytes() == b"wrong"
    server.run(store_job.SCRUB_INTERVAL_S)
    server.run()
    assert path.read_bytes() == b"layer"


def test_an_image_is_lost_only_if_every_running_server_says_so(server):
    run_only(server.world, spec(A), spec(B))
    assert server.run() == JobReport(is_complete=False, lost=(LostImage("shop", A, A),))
    server.stores.popitem()
    report = server.run()
    assert (report.is_complete, report.lost) == (False, ())
    assert "refused" in report.error


@pytest.mark.parametrize(
    ("causes", "report"),
    [
        ({}, JobReport()),
        ({B: image_backups.NOT_STORED}, JobReport(False, lost=(LostImage("shop", B, B),))),
        ({B: "403 Forbidden"}, JobReport(False, "403 Forbidden")),
    ],
)
def test_what_no_server_has_comes_from_the_storage_the_running_image_first(
    server, monkeypatch, causes, report
):
    asked = []

    def fetch(_spec, _host, images, **_options):
        asked.extend(images)
        return {image: causes[image] for image in images if image in causes}

    monkeypatch.setattr(image_backups, "fetch", fetch)
    run_only(server.world, spec(B))
    server.store_releases(spec(A), spec(put_image(server.other, b"layer")))
    assert (server.run(), asked) == (report, [B, A])


def _fail(*_arguments):
    raise HostError("list", "the Swarm", "no answer")


def _damage_a_copy(server):
    own, *others = server.engine.swarm_nodes()
    nodes = (replace(own, labels={DAMAGED_COPY_LABEL: own.id}), *others)
    server.engine.swarm_nodes = lambda: nodes


def _recover_while_listing(server):
    serials = itertools.count()
    server.engine.query = lambda _path: (
        server.put(server.keys.lost_servers, f"{next(serials)}") or []
    )


DOUBTS = {
    "no services": lambda it: setattr(it.engine, "swarm_services", _fail),
    "no releases": lambda it: setattr(it.engine, "query", lambda _path: None),
    "no Engine": lambda it: setattr(it.engine, "info", lambda: None),
    "an empty state": lambda it: setattr(it.engine, "swarm_nodes", tuple),
    "a damaged copy": _damage_a_copy,
    "another Swarm": lambda it: it.publish_swarm("other"),
    "a Swarm from a backup": lambda it: it.machine.files.write(paths.RESTORING, "", 0o600),
    "a restore": lambda it: it.record_restore(is_done=False),
    "a recovery meanwhile": _recover_while_listing,
    "a pause": lambda it: it.machine.files.write(paths.PAUSED, "{}", 0o600),
}


@pytest.mark.parametrize("doubt", DOUBTS)
def test_nothing_is_collected_by_a_doubtful_listing(server, doubt):
    run_only(server.world, spec(put_image(server.store, b"listed")))
    unlisted = put_image(server.store, b"unlisted")
    DOUBTS[doubt](server)
    assert not server.run().is_complete
    assert server.store.is_complete(unlisted)


def _create_the_swarm_again(server):
    info = server.engine.info()
    server.engine.info = lambda: replace(info, swarm=replace(info.swarm, cluster_id="new"))
    server.publish_swarm("new")


def _demote(server):
    server.machine.spec = replace(server.machine.spec, role="worker")


@pytest.mark.parametrize(
    ("event", "hold_s"),
    [
        (lambda _: None, retention.EMPTY_SWARM_S),
        (_create_the_swarm_again, retention.REPLACED_SWARM_S),
        (lambda it: it.record_restore(is_done=True), retention.REPLACED_SWARM_S),
        (lambda it: it.put(it.keys.lost_servers, "{}"), retention.REPLACED_SWARM_S),
        (_demote, retention.REPLACED_SWARM_S),
    ],
    ids=["empty", "created again", "restored", "recovered", "demoted"],
)
def test_the_images_of_a_former_swarm_stay_for_a_while(server, event, hold_s):
    image = put_image(server.store, b"layer")
    run_only(server.world, spec(image))
    server.run()
    run_only(server.world)
    event(server)
    server.run()
    server.run(hold_s - 1)
    assert server.store.is_complete(image)
    server.run(1)
    assert server.store.digests() == set()
