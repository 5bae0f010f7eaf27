"""Image garbage collection, the step `room`: frees disk space by removing the Swarm's old images.

An image is removed only if the Swarm has pulled it (image_origins.py), no container uses it, and no
service names it, now or after a rollback. A manager lists the services itself, and a worker queries
the servers (images_in_use.py). Without a recent answer nothing is removed.

The step never waits and never blocks: a node that is short of disk space is still ready. With
`keep_free: never` it still records the origin of each image, which cannot be determined later.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.features.disk import image_origins, image_ref_hashes, images_in_use
from nodeagent.agent.features.disk.image_origins import ImageOrigins
from nodeagent.agent.features.disk.image_ref_hashes import RefHashes
from nodeagent.agent.features.disk.images_in_use import InUseQuery
from nodeagent.agent.features.drain import service_with_tasks
from nodeagent.agent.steps.node import check_data_mounts
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.protocols import ImageStore, StoredImage
from nodeagent.machine.model import ABSENT, Entry
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

QUERY_INTERVAL_S = 300.0  # for images that services needed: each query wakes all servers
MAX_QUERIED = 200  # images in one query, which keeps it below `images_in_use.MAX_CHARACTERS`
MAX_REMOVED = 10  # images, before the age of the answer is checked again
MAX_NAMED = 5  # images in one message


@frozen_dataclass
class RemoveImage:
    """Remove an image from the user's Engine, unless it has come into use meanwhile."""

    image: StoredImage

    def __str__(self) -> str:
        return f"remove the image {self.image.name}, which no service needs"

    def apply(self, host: Host) -> None:
        host.engine_images.remove(self.image)


@frozen_dataclass
class RecordOrigins:
    """Record for each image whether the Swarm has pulled it."""

    origins: ImageOrigins = field(repr=False)

    def __str__(self) -> str:
        return "record which images the Swarm has pulled"

    def apply(self, host: Host) -> None:
        host.files.write(image_origins.FILE, self.origins.dump(), 0o600)


@frozen_dataclass(kw_only=True)
class ImageGcState:
    """What a member of a native Swarm knows of its images."""

    node: str
    now: float  # in s since 1970
    store: ImageStore
    origins: ImageOrigins
    own_query: Entry = ABSENT
    open_queries: Mapping[str, Entry] = field(default_factory=dict)  # by node; only on a manager
    in_use: RefHashes | None = None  # by services; only on a manager that needs to know


def observe(spec: NodeSpec, host: Host) -> ImageGcState | None:
    """Return None outside a native Swarm."""
    info = host.engine.info()
    if info is None or info.swarm.state != "active":
        return None
    keys = KvKeys(spec.key_prefix)
    node = host.network.hostname()
    own_key = images_in_use.query_key(keys, node)
    containerd_root = check_data_mounts.parse_containerd_root(
        host.files.read(check_data_mounts.CONTAINERD_CONFIG)
    )
    origins = ImageOrigins.parse(host.files.read(image_origins.FILE))
    state = ImageGcState(
        node=node,
        store=host.engine_images.store(containerd_root, origins.classified_ids),
        origins=origins,
        own_query=host.consul.get(own_key).get(own_key, ABSENT),
        now=host.clock.now(),  # last: the calls above may have taken long
    )
    if not (spec.is_server and info.swarm.is_manager):
        return state
    entries = host.consul.get(images_in_use.nodes_prefix(keys))
    state = replace(state, open_queries=images_in_use.unanswered(keys, entries))
    if state.open_queries or _images_to_query(spec, state):
        # This comes last, so that the list has every service that has pulled one of these images.
        services = host.engine.swarm_services()
        with_records = service_with_tasks.collect(services, (), keys, host.consul.get(keys.moves))
        state = replace(state, in_use=images_in_use.hash_service_images(with_records))
    return state


def diff(spec: NodeSpec, state: ImageGcState | None) -> Plan:
    if state is None:
        return done("images are removed only in a native Swarm")
    keys = KvKeys(spec.key_prefix)
    answers = images_in_use.answers(keys, state.open_queries, state.in_use or RefHashes())
    local_plan = _plan_local_images(spec, state)
    changes = (*answers, *local_plan.changes)
    return change(*changes) if changes else local_plan


def _plan_local_images(spec: NodeSpec, state: ImageGcState) -> Plan:
    """Remove this node's unneeded images, or query which they are.

    The origins are recorded last, because that fails on a full disk.
    """
    key = images_in_use.query_key(KvKeys(spec.key_prefix), state.node)
    to_query = _images_to_query(spec, state)
    if not to_query and state.own_query != ABSENT:
        return change(DeleteKeys((key,), "withdraw the query about this node's images"))

    store = state.store
    query = _covering_query(to_query, state)
    new_origins = _updated_origins(state.origins, store, query, state.now)
    unused = _unused_images(new_origins, store.images)
    changes: list[Change] = []
    if query is not None and query.allows_removal(state.now):
        unneeded = [image for image in unused if query.is_unneeded(image)]
        changes += _removals(unneeded[:MAX_REMOVED], _shortfall_bytes(spec, store))
    if to_query and _needs_new_query(query, to_query, state.now):
        text = InUseQuery(int(state.now), image_ref_hashes.hash_images(to_query)).dump()
        reason = f"ask the servers whether a service needs {_format_names(to_query)}"
        changes.append(UpdateRecord(key, text, state.own_query.index, reason))
    if new_origins != state.origins:
        changes.append(RecordOrigins(new_origins))
    if changes:
        return change(*changes)

    is_unanswered = query is not None and query.needed is None
    summary = _summary(spec, store, unused, is_unanswered=is_unanswered)
    return done(summary, is_pending=query is not None and query.is_awaited(state.now))


def _updated_origins(
    origins: ImageOrigins, store: ImageStore, query: InUseQuery | None, now: float
) -> ImageOrigins:
    """Classify the new images. One for which no server answers in time is never removed."""
    if query is None or query.is_awaited(now):
        return origins.updated(store.images)
    return origins.updated(store.images, query.hashes, query.needed or RefHashes())


def _shortfall_bytes(spec: NodeSpec, store: ImageStore) -> float:
    """Return how much less is free than the spec wants; 0 or less if enough is free."""
    return spec.disk.free_share * store.size_bytes - store.free_bytes


def _images_to_query(spec: NodeSpec, state: ImageGcState) -> list[StoredImage]:
    """Return the images for which this node has to know whether a service needs them."""
    store = state.store
    new_origins = state.origins.updated(store.images)
    images = new_origins.unclassified(store.images)
    if _shortfall_bytes(spec, store) > 0:
        images += _unused_images(new_origins, store.images)
    return images[:MAX_QUERIED]


def _covering_query(images: Sequence[StoredImage], state: ImageGcState) -> InUseQuery | None:
    """Return the query that covers all these images, if any. A manager answers its own."""
    if not images:
        return None
    hashes = image_ref_hashes.hash_images(images)
    if state.in_use is not None:
        return InUseQuery(int(state.now), hashes, hashes & state.in_use)
    query = InUseQuery.parse(state.own_query.value)
    return query if query is not None and hashes <= query.hashes else None


def _needs_new_query(query: InUseQuery | None, images: Sequence[StoredImage], now: float) -> bool:
    """Whether to query again: an old answer is enough to keep an image, but not to remove it."""
    if query is None:
        return True
    if query.needed is None:
        return False
    if any(map(query.is_unneeded, images)):
        return not query.allows_removal(now)
    return not query.is_younger_than(QUERY_INTERVAL_S, now)


def _removals(unneeded: Sequence[StoredImage], shortfall_bytes: float) -> Iterator[Change]:
    """Yield as few removals as can be enough. If layers are shared, the next round does more."""
    for image in unneeded:
        if shortfall_bytes > 0:
            yield RemoveImage(image)
            shortfall_bytes -= image.size_bytes


def _summary(
    spec: NodeSpec, store: ImageStore, unused: Sequence[StoredImage], *, is_unanswered: bool
) -> str:
    """Return how much disk space is free, and which images would be removed next."""
    percent = 100 * store.free_bytes // max(store.size_bytes, 1)
    free = f"{percent}% of the disk of {store.directory} is free"
    wanted = spec.disk.keep_free
    if not spec.disk.free_share:
        return f"{free}; all images stay, because disk.keep_free is {wanted}"
    if _shortfall_bytes(spec, store) <= 0:
        if not unused:
            return f"{free}; there is no unused image to remove if that falls below {wanted}"
        names = _format_names(unused)
        return f"{free}; below {wanted}, these are removed unless a service needs them: {names}"
    if unused and is_unanswered:
        return (
            f"only {free}; no server has said yet whether a service needs {_format_names(unused)}"
        )
    return f"only {free}, and no image can go: each is in use, or not known to be the Swarm's"


def _format_names(images: Sequence[StoredImage]) -> str:
    names = ", ".join(image.name for image in images[:MAX_NAMED])
    others = len(images) - MAX_NAMED
    return f"{names} and {others} more" if others > 0 else names


STEP = Step("room", requires=("swarm",), observe=observe, diff=diff, is_vital=False)


def _unused_images(origins: ImageOrigins, images: Iterable[StoredImage]) -> list[StoredImage]:
    """Return the Swarm's images that nothing on this node uses, the oldest first."""
    free_images = {image.id: image for image in images if not image.is_in_use}
    return [free_images[id_] for id_ in origins.pulled_by_swarm if id_ in free_images]
