"""Image garbage collection: which images are removed, and by whose answer."""

from __future__ import annotations

import hashlib
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.converge.cycle import StepResult, run_cycle
from nodeagent.agent.features import room
from nodeagent.agent.features.drain.service_updates import MOVE_LABEL, Workload
from nodeagent.agent.features.room import ImageOrigins, InUseQuery
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.protocols import ImageStore, StoredImage
from nodeagent.machine.model import ABSENT, Entry, JsonObject
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.keys import Disk
from tests.unit.clusters.native import ready_cluster
from tests.unit.expect import plan_lines
from tests.unit.fakes import NOW, Machine, make_spec
from tests.unit.simulation.engine_images import GB
from tests.unit.simulation.orchestrator import listed_service

ALONE = (replace(room.STEP, requires=()),)


def sha256(text: str) -> str:
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"


def image(tag: str, **fields: Any) -> StoredImage:
    """An image of 5 GB that was pulled by this tag."""
    pulled = StoredImage(
        id=sha256(f"id of {tag}"),
        tags=(tag,),
        digests=(f"{tag.rpartition(':')[0]}@{sha256(tag)}",),
        size_bytes=5 * GB,
        is_pulled=True,
    )
    return replace(pulled, **fields)


def spec_with(name: str) -> JsonObject:
    return {"Name": "app", "Labels": {}, "TaskTemplate": {"ContainerSpec": {"Image": name}}}


def service(name: str, previous: str = "") -> SwarmService:
    return listed_service(spec_with(name), spec_with(previous) if previous else None)


ONE, TWO, THREE = IMAGES = (image("app:1"), image("app:2"), image("app:3"))
PINNED = f"app:1@{sha256('app:1')}"
MOVED = {**spec_with("app:2"), "Labels": {MOVE_LABEL: json.dumps({"previous": spec_with("app:1")})}}


@pytest.mark.parametrize(
    ("swarm_service", "stored", "is_needed"),
    [
        pytest.param(service("app:1"), ONE, True, id="a bare tag"),
        pytest.param(service("app:2"), ONE, False, id="another tag"),
        pytest.param(service("app:2", "app:1"), ONE, True, id="the version before"),
        pytest.param(
            listed_service(spec_with("app:2"), MOVED),
            ONE,
            True,
            id="before a move of 0.2.0",
        ),
        pytest.param(service(PINNED), image("app:1", tags=()), True, id="pinned"),
        pytest.param(service(f"app:1@{sha256('new')}"), ONE, False, id="pinned, and has moved on"),
        pytest.param(service(f"app@{ONE.id}"), StoredImage(id=ONE.id), True, id="no name left"),
        pytest.param(service("app"), image("app:latest"), True, id="latest is understood"),
        pytest.param(service("a.test:5000/b"), image("a.test:5000/b:latest"), True, id="a port"),
        pytest.param(service("docker.io/library/app:1"), ONE, True, id="the long spelling"),
        pytest.param(service(ONE.id), ONE, True, id="its id"),
        pytest.param(service(ONE.id[7:19]), ONE, True, id="its short id"),
        pytest.param(listed_service({"Name": "p", "TaskTemplate": {}}), ONE, False, id="a plugin"),
    ],
)
def test_the_images_that_a_service_needs_are_recognised(
    swarm_service: SwarmService, stored: StoredImage, is_needed: bool
) -> None:
    needed = room.hash_service_images([Workload(swarm_service, ())])
    assert bool(needed & room.hash_images([stored])) == is_needed


NAMELESS = {"tags": (), "digests": (), "is_pulled": False}
TASK = {"task_names": ("app:1",)}


@pytest.mark.parametrize(
    ("fields", "services", "origin"),
    [
        pytest.param(TASK, None, "swarm", id="a task has its tag"),
        pytest.param({"tags": (), "task_names": (PINNED,)}, None, "swarm", id="pinned"),
        pytest.param({"tags": (), "task_names": (ONE.id,)}, None, "swarm", id="tag moved on"),
        pytest.param({**TASK, "is_pulled": False}, None, "by hand", id="built for a service"),
        pytest.param({}, None, "undecided", id="no container, and no answer about services"),
        pytest.param({}, [service("app:1")], "swarm", id="its task has no container yet"),
        pytest.param(NAMELESS, [], "undecided", id="in the middle of its pull"),
        pytest.param({}, [], "by hand", id="pulled by hand"),
        pytest.param({"tags": ()}, [], "by hand", id="pulled by hand, by digest"),
        pytest.param({"task_names": (PINNED,)}, [service(PINNED)], "by hand", id="then pinned"),
        pytest.param({**TASK, "tags": ("app:1", "app:my")}, [], "by hand", id="a second tag"),
    ],
)
def test_a_new_image_counts_as_pulled_by_the_swarm_or_as_added_by_hand(
    fields: dict[str, Any], services: list[SwarmService] | None, origin: str
) -> None:
    new = image("app:1", **fields)
    asked = frozenset() if services is None else room.hash_images([new])
    needed = room.hash_service_images(Workload(each, ()) for each in services or ())
    found = ImageOrigins().updated([new], asked, needed)
    assert (new.id in found.pulled_by_swarm, new.id in found.added_manually) == (
        origin == "swarm",
        origin == "by hand",
    )
    assert ImageOrigins.parse(found.dump()) == found


BROUGHT = ImageOrigins({each.id: each.tags for each in IMAGES})
BY_HAND = ImageOrigins(added_manually=frozenset({ONE.id}))


@pytest.mark.parametrize(
    ("before", "images", "after"),
    [
        pytest.param(BY_HAND, [image("app:1", **TASK)], BY_HAND, id="a service takes it up"),
        pytest.param(BROUGHT, [image("app:1", tags=("app:my",))], BY_HAND, id="tagged by hand"),
        pytest.param(
            BROUGHT,
            [image("app:1", tags=())],
            ImageOrigins({ONE.id: ONE.tags}),
            id="its tag moves on",
        ),
        pytest.param(
            BROUGHT,
            [image("app:1", **NAMELESS)],
            ImageOrigins({ONE.id: ONE.tags}),
            id="half removed",
        ),
        pytest.param(BY_HAND, [], ImageOrigins(), id="what has gone is forgotten"),
    ],
)
def test_recorded_origins_follow_the_stored_images(
    before: ImageOrigins, images: list[StoredImage], after: ImageOrigins
) -> None:
    assert before.updated(images) == after


@pytest.mark.parametrize("text", [None, "", "[]", "{}", '{"brought": [1], "by_hand": []}'])
def test_a_garbled_record_is_none(text: str | None) -> None:
    assert ImageOrigins.parse(text) == ImageOrigins()


def asked(age_s: int, needed: list[StoredImage] | None, about: Any = IMAGES) -> Entry:
    answer = None if needed is None else room.hash_images(needed)
    return Entry(InUseQuery(int(NOW) - age_s, room.hash_images(about), answer).dump(), 7)


def state(free_gb: int, query: Entry = ABSENT, images: Any = IMAGES) -> room.ImageGcState:
    """A worker with a disk of 100 GB."""
    store = ImageStore(
        directory=Path("/data"), size_bytes=100 * GB, free_bytes=free_gb * GB, images=images
    )
    return room.ImageGcState(node="w", now=NOW, store=store, origins=BROUGHT, own_query=query)


def removal(*tags: str) -> list[str]:
    return [f"do remove the image {tag}, which no service needs" for tag in tags]


ALL = "app:1, app:2, app:3"
ASK = [f"do ask the servers whether a service needs {ALL}"]
RECORD = "do record which images the Swarm has pulled"
SHORT = "done only 19% of the disk of /data is free"
STUCK = [
    f"{SHORT}, and no image can be removed: each is in use, or not known to have been pulled by "
    "the Swarm"
]
UNANSWERED = [f"{SHORT}; no server has said yet whether a service needs {ALL}"]
HELD = tuple(replace(each, is_in_use=True) for each in IMAGES)
ENOUGH = "done 20% of the disk of /data is free"
CASES = {
    "no native Swarm": (None, ["done images are removed only in a native Swarm"]),
    "with enough space, it says what goes next": (
        state(20),
        [f"{ENOUGH}; below 20%, these are removed unless a service needs them: {ALL}"],
    ),
    "with enough space, and nothing to go": (
        state(20, images=HELD),
        [f"{ENOUGH}; there is no unused image to remove if that falls below 20%"],
    ),
    "enough space again": (
        state(20, asked(1, [])),
        ["do withdraw the query about this node's images"],
    ),
    "short: it asks": (state(19), ASK),
    "an unreadable answer": (state(19, Entry('{"needed": []}', 7)), ASK),
    "no answer yet": (state(19, asked(1, None)), UNANSWERED),
    "old servers never answer": (state(19, asked(9999, None)), UNANSWERED),
    "a stale answer": (state(19, asked(21, [])), ASK),
    "the clock was set back": (state(19, asked(-5, [])), ASK),
    "an answer about other images": (state(19, asked(1, [], [TWO])), ASK),
    "the oldest is enough": (state(19, asked(1, [])), removal("app:1")),
    "two are": (state(12, asked(1, [])), removal("app:1", "app:2")),
    "oldest is what came first": (state(19, asked(1, []), IMAGES[::-1]), removal("app:1")),
    "the oldest is needed": (state(0, asked(1, [ONE])), removal("app:2", "app:3")),
    "a container has it": (state(19, asked(1, []), (HELD[0], TWO, THREE)), removal("app:2")),
    "containers have all": (state(19, images=HELD), STUCK),
    "all are needed": (state(19, asked(200, list(IMAGES))), STUCK),
    "all were, long ago": (state(19, asked(301, list(IMAGES))), ASK),
    "a manager needs no query": (
        replace(state(19), in_use=room.hash_images([ONE])),
        removal("app:2"),
    ),
    "on a full disk, images go before the origins are written": (
        state(0, asked(1, []), (ONE,)),
        [*removal("app:1"), RECORD],
    ),
    "and so does the query": (
        state(0, images=(ONE,)),
        ["do ask the servers whether a service needs app:1", RECORD],
    ),
}


@pytest.mark.parametrize(("observed", "lines"), CASES.values(), ids=CASES)
def test_each_state_of_the_images_has_its_plan(
    observed: room.ImageGcState | None, lines: list[str]
) -> None:
    assert plan_lines(room.diff(make_spec("worker"), observed)) == lines


def test_with_never_images_are_only_classified() -> None:
    spec = replace(make_spec("worker"), disk=Disk(keep_free="never"))
    assert plan_lines(room.diff(spec, state(0, images=(ONE,)))) == [RECORD]
    assert plan_lines(room.diff(spec, state(0))) == [
        "done 0% of the disk of /data is free; all images are kept, because disk.keep_free is never"
    ]


@pytest.mark.parametrize(("age_s", "is_pending"), [(1, True), (21, False)])
def test_an_answer_is_not_polled_for_ever(age_s: int, is_pending: bool) -> None:
    assert room.diff(make_spec("worker"), state(19, asked(age_s, None))).is_pending == is_pending


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "[" * 9999,
        '{"asked_at": "now", "asked": [], "needed": null}',
        '{"asked_at": 1, "asked": [[]], "needed": null}',
        '{"asked_at": 1, "asked": ["app:1"], "needed": null}',
        json.dumps({"asked_at": 1, "asked": ["0" * 12] * 20000, "needed": None}),
    ],
    ids=lambda text: text[:45],
)
def test_servers_pass_over_what_is_no_query(text: str) -> None:
    keys = KvKeys("demo/")
    assert room.unanswered_queries(keys, {room.query_key(keys, "w"): Entry(text, 1)}) == {}


def round_of(machine: Machine, paused: str = "") -> StepResult:
    return run_cycle(machine.spec, machine.host, ALONE, lambda _: None, paused=paused).results[0]


def short_of_space(name: str) -> tuple[Machine, Machine]:
    """Return a server, and a node whose tasks had all IMAGES; a service has the last two."""
    world = ready_cluster()
    server, node = world.machines["server11"], world.machines[name]
    [swarm] = world.swarms.values()
    swarm.orchestrator.services["app"] = service("app:3", "app:2")
    node.engine_images.images = [replace(each, task_names=each.tags) for each in HELD]
    round_of(node)
    node.engine_images.images = list(IMAGES)
    node.engine_images.other_bytes = 80 * GB
    return server, node


def test_a_worker_removes_by_a_servers_answer_and_leaves_no_key() -> None:
    server, worker = short_of_space("worker21")
    server.spec = replace(server.spec, disk=Disk(keep_free="never"))
    key = room.query_key(KvKeys(worker.spec.key_prefix), worker.name)
    assert round_of(worker).is_pending
    assert worker.engine_images.images == list(IMAGES)
    round_of(server)
    assert "app" not in server.consul.get(key)[key].value
    assert "no image can be removed" in round_of(worker).message
    assert worker.engine_images.images == [TWO, THREE]
    assert round_of(worker).changes == round_of(server).changes == 0
    worker.engine_images.other_bytes = 0
    round_of(worker)
    assert server.consul.get(key) == {}


def test_images_from_the_clusters_store_are_pruned_like_any_others() -> None:
    world = ready_cluster()
    server, [swarm] = world.machines["server11"], world.swarms.values()
    names = [f"127.0.0.1:8310/shop_web@{sha256(each)}" for each in "123"]
    pulled = [image(each, tags=(), digests=(each,)) for each in names]
    swarm.orchestrator.services["app"] = service(names[2], names[1])
    server.engine_images.images = [replace(each, task_names=each.digests) for each in pulled]
    round_of(server)
    server.engine_images.images, server.engine_images.other_bytes = list(pulled), 80 * GB
    round_of(server)
    assert server.engine_images.images == pulled[1:]


def test_a_paused_node_only_names_the_image() -> None:
    _, server = short_of_space("server12")
    assert round_of(server, paused="paused").message.startswith("remove the image app:1")
    assert server.engine_images.images == list(IMAGES)
    round_of(server)
    assert server.engine_images.images == [TWO, THREE]


def test_no_image_is_removed_while_the_swarm_does_not_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server, worker = short_of_space("worker21")

    def fail() -> None:
        raise HostError("list", "the services", "the swarm does not have a leader")

    monkeypatch.setattr(server.engine, "swarm_services", fail)
    assert round_of(server).message.endswith("if that falls below 20%"), "it lists none at rest"
    for machine in (worker, server, worker):
        assert round_of(machine).state == "done"
    assert worker.engine_images.images == list(IMAGES)


def test_an_image_that_no_server_explains_in_time_stays_for_good() -> None:
    worker = ready_cluster().machines["worker21"]
    worker.engine_images.images = [ONE]
    round_of(worker)
    worker.clock.wait(room.MAX_ANSWER_AGE_S + 1)
    round_of(worker)
    assert ImageOrigins.parse(worker.files.read(room.ORIGINS_FILE)) == BY_HAND
