"""The step `room`: frees disk space by removing the Swarm's old images (garbage collection).

An image is removed only if the Swarm pulled it, no container uses it, and no service refers to it,
now or after a rollback. A manager lists the services itself, and a worker queries the servers.
Without a recent answer nothing is removed.

The step never waits and never blocks: a node that is short of disk space is still ready. With
`keep_free: never` it still records the origin of each image, which cannot be determined later.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from typing import Annotated

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.features.drain import service_updates
from nodeagent.agent.steps import mounts
from nodeagent.core import json_records, json_text, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import is_disk_full
from nodeagent.machine.docker.image_names import familiar_name
from nodeagent.machine.docker.protocols import ImageStore, StoredImage
from nodeagent.machine.model import ABSENT, Entries, Entry
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import join_first
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

QUERY_INTERVAL_S = 300.0  # for images that services needed: each query wakes all servers
MAX_QUERIED = 200  # images in one query, which keeps it below `MAX_CHARACTERS`
MAX_REMOVED = 10  # images, before the age of the answer is checked again
MAX_NAMED = 5  # images in one message


MAX_ANSWER_AGE_S = 20.0  # since the query: how long an answer is awaited, and then valid
MAX_CHARACTERS = 256 * 1024  # of a query that is read: root on a worker can write anything

ORIGINS_FILE = paths.STATE / "image-origins.json"

HASH_DIGITS = 12
_HASH = re.compile(f"[0-9a-f]{{{HASH_DIGITS}}}")

RefHashes = frozenset[str]


@frozen_dataclass
class _StoredQuery:
    """An `InUseQuery` as it is stored in Consul."""

    asked_at: int
    hashes: Annotated[list[str], json_records.Key("asked")]
    needed: list[str] | None


@frozen_dataclass
class InUseQuery:
    """A query for which of these hashes belong to images that services need.

    A worker cannot list services, so it writes the query to its own part of Consul's KV store, and
    a server adds the answer by compare-and-set. An answer is therefore newer than its query, and
    the worker can judge the age of both by its own clock. A single list for all workers would have
    to be rewritten constantly to show that it is up to date, and each write would wake every
    worker.
    """

    asked_at: int  # in s since 1970, by the worker's clock
    hashes: RefHashes
    needed: RefHashes | None = None  # the answer; None while there is none

    @classmethod
    def parse(cls, text: str) -> InUseQuery | None:
        """Read what `dump` has written; return None for anything else."""
        stored = json_records.parse(_StoredQuery, text) if len(text) <= MAX_CHARACTERS else None
        if stored is None or not 0 <= stored.asked_at < 2**63:
            return None
        if not all(map(_HASH.fullmatch, (*stored.hashes, *(stored.needed or ())))):
            return None
        needed = None if stored.needed is None else frozenset(stored.needed)
        return cls(stored.asked_at, frozenset(stored.hashes), needed)

    def dump(self) -> str:
        needed = None if self.needed is None else sorted(self.needed)
        return json_records.dump(_StoredQuery(self.asked_at, sorted(self.hashes), needed))

    def is_awaited(self, now: float) -> bool:
        """Whether there is no answer yet, and one is still expected."""
        return self.needed is None and self.is_younger_than(MAX_ANSWER_AGE_S, now)

    def allows_removal(self, now: float) -> bool:
        """Whether there is an answer that is recent enough for removing images."""
        return self.needed is not None and self.is_younger_than(MAX_ANSWER_AGE_S, now)

    def is_unneeded(self, image: StoredImage) -> bool:
        """Whether the answer covers this image, and no service used any of its references."""
        names = hash_images([image])
        return self.needed is not None and names <= self.hashes - self.needed

    def is_younger_than(self, age_s: float, now: float) -> bool:
        """Whether the query is younger than `age_s`; False if the clock has been set back."""
        return 0 <= now - self.asked_at < age_s


@frozen_dataclass
class ImageOrigins:
    """Which images the Swarm pulled and which were added manually, by image id.

    The Engine does not record who pulled an image, and a task's container is soon removed. So each
    image is classified when it is first seen, and the result is stored on disk. An image counts as
    pulled by the Swarm if it came from a registry, and a task or service refers to each of its
    tags. Any other image is never removed, even if a service uses it later. Neither is an image
    that is later given another tag.
    """

    # The tags of each image, in the order in which the images were pulled.
    pulled_by_swarm: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    added_manually: frozenset[str] = frozenset()

    @classmethod
    def parse(cls, text: str | None) -> ImageOrigins:
        """Parse the output of `dump`. For any other text, all images are classified again."""
        try:
            data = json_text.parse(text or "")
            pulled_by_swarm = {str(id_): tuple(map(str, tags)) for id_, tags in data["brought"]}
            return cls(pulled_by_swarm, frozenset(map(str, data["by_hand"])))
        except (ValueError, KeyError, TypeError):
            return cls()

    def dump(self) -> str:
        data = {
            "brought": list(self.pulled_by_swarm.items()),
            "by_hand": sorted(self.added_manually),
        }
        return f"{json.dumps(data)}\n"

    @property
    def classified_ids(self) -> frozenset[str]:
        return self.added_manually.union(self.pulled_by_swarm)

    def unclassified(self, images: Iterable[StoredImage]) -> list[StoredImage]:
        """Return the images that have not been classified yet.

        Images without any name are left out: during a pull, an image is listed before its names.
        """
        classified_ids = self.classified_ids
        new_images = [image for image in images if image.id not in classified_ids]
        return [image for image in new_images if image.is_pulled or image.tags or image.digests]

    def updated(
        self,
        images: Sequence[StoredImage],
        queried: RefHashes = frozenset(),
        needed: RefHashes = frozenset(),
    ) -> ImageOrigins:
        """Return the origins of the Engine's current images.

        `queried` are the hashes that have been checked against the services, and `needed` is the
        subset that services use.
        """
        by_id = {image.id: image for image in images}
        pulled_by_swarm = {}
        added_manually = set(self.added_manually.intersection(by_id))
        for id_, tags in self.pulled_by_swarm.items():
            if id_ not in by_id:
                continue
            if set(by_id[id_].tags) <= set(tags):
                pulled_by_swarm[id_] = tags
            else:
                added_manually.add(id_)
        for image in sorted(self.unclassified(images), key=lambda image: image.built_at):
            if image.is_pulled and _matches_swarm_pull(image, needed):
                pulled_by_swarm[image.id] = image.tags
            elif not image.is_pulled or hash_images([image]) <= queried:
                added_manually.add(image.id)
        return ImageOrigins(pulled_by_swarm, frozenset(added_manually))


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
        host.files.write(ORIGINS_FILE, self.origins.dump(), 0o600)


@frozen_dataclass(kw_only=True)
class ImageGcState:
    """The images of a node in a native Swarm, and the queries about them."""

    node: str
    now: float  # in s since 1970
    store: ImageStore
    origins: ImageOrigins
    own_query: Entry = ABSENT
    open_queries: Mapping[str, Entry] = field(default_factory=dict)  # by node; only on a manager
    in_use: RefHashes | None = None  # by services; only on a manager, and only if needed


def observe(spec: NodeSpec, host: Host) -> ImageGcState | None:
    """Return None outside a native Swarm."""
    info = host.engine.info()
    if info is None or info.swarm.state != "active":
        return None
    keys = KvKeys(spec.key_prefix)
    node = host.network.hostname()
    own_key = query_key(keys, node)
    containerd_root = mounts.parse_containerd_root(host.files.read(mounts.CONTAINERD_CONFIG))
    origins = ImageOrigins.parse(host.files.read(ORIGINS_FILE))
    state = ImageGcState(
        node=node,
        store=host.engine_images.store(containerd_root, origins.classified_ids),
        origins=origins,
        own_query=host.consul.get(own_key).get(own_key, ABSENT),
        now=host.clock.now(),  # last: the calls above may have taken long
    )
    if not (spec.is_server and info.swarm.is_manager):
        return state
    entries = host.consul.get(_nodes_prefix(keys))
    state = replace(state, open_queries=unanswered_queries(keys, entries))
    if state.open_queries or _images_to_query(spec, state):
        # List the services last, so that every service that pulled one of these images is included.
        services = host.engine.swarm_services()
        with_records = service_updates.collect(services, (), keys, host.consul.get(keys.moves))
        state = replace(state, in_use=hash_service_images(with_records))
    return state


def diff(spec: NodeSpec, state: ImageGcState | None) -> Plan:
    if state is None:
        return done("images are removed only in a native Swarm")
    keys = KvKeys(spec.key_prefix)
    answers = _answers_to_queries(keys, state.open_queries, state.in_use or RefHashes())
    local_plan = _plan_local_images(spec, state)
    changes = (*answers, *local_plan.changes)
    return change(*changes) if changes else local_plan


def _plan_local_images(spec: NodeSpec, state: ImageGcState) -> Plan:
    """Remove this node's unneeded images, or ask the servers which images are needed.

    The origins are recorded last, because that write fails on a full disk.
    """
    key = query_key(KvKeys(spec.key_prefix), state.node)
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
        text = InUseQuery(int(state.now), hash_images(to_query)).dump()
        reason = f"ask the servers whether a service needs {_format_names(to_query)}"
        changes.append(UpdateRecord(key, text, state.own_query.index, reason))
    if new_origins != state.origins:
        changes.append(RecordOrigins(new_origins))
    if changes:
        return change(*changes)

    is_unanswered = query is not None and query.needed is None
    summary = _summary(spec, store, unused, is_unanswered=is_unanswered)
    is_full = is_disk_full(store.free_bytes, store.size_bytes)
    return done(
        summary,
        notice=f"the disk of {store.directory} is full; see nodeagent diagnose" if is_full else "",
        is_pending=query is not None and query.is_awaited(state.now),
    )


def _updated_origins(
    origins: ImageOrigins, store: ImageStore, query: InUseQuery | None, now: float
) -> ImageOrigins:
    """Classify the new images. If no server answers in time, such an image is never removed."""
    if query is None or query.is_awaited(now):
        return origins.updated(store.images)
    return origins.updated(store.images, query.hashes, query.needed or RefHashes())


def _shortfall_bytes(spec: NodeSpec, store: ImageStore) -> float:
    """Return how many more bytes the spec wants to be free; 0 or less if enough is free."""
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
    hashes = hash_images(images)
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
    """Yield the fewest removals that may be enough; with shared layers, later rounds add more."""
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
        return f"{free}; all images are kept, because disk.keep_free is {wanted}"
    if _shortfall_bytes(spec, store) <= 0:
        if not unused:
            return f"{free}; there is no unused image to remove if that falls below {wanted}"
        names = _format_names(unused)
        return f"{free}; below {wanted}, these are removed unless a service needs them: {names}"
    if unused and is_unanswered:
        return (
            f"only {free}; no server has said yet whether a service needs {_format_names(unused)}"
        )
    return (
        f"only {free}, and no image can be removed: each is in use, or not known to have been "
        "pulled by the Swarm"
    )


def _format_names(images: Sequence[StoredImage]) -> str:
    return join_first([image.name for image in images], MAX_NAMED)


def _unused_images(origins: ImageOrigins, images: Iterable[StoredImage]) -> list[StoredImage]:
    """Return the Swarm's images that nothing on this node uses, the oldest first."""
    free_images = {image.id: image for image in images if not image.is_in_use}
    return [free_images[id_] for id_ in origins.pulled_by_swarm if id_ in free_images]


# -- Queries from workers


def query_key(keys: KvKeys, node: str) -> str:
    """Return the key in Consul to which this node writes its query."""
    return f"{keys.node_prefix(node)}images"


def _nodes_prefix(keys: KvKeys) -> str:
    return f"{keys.prefix}nodes/"


def unanswered_queries(keys: KvKeys, entries: Entries) -> dict[str, Entry]:
    """Return the entries with a query that has no answer yet, by the name of their node."""
    found = {}
    for key, entry in entries.items():
        node = key.removeprefix(_nodes_prefix(keys)).partition("/")[0]
        query = InUseQuery.parse(entry.value) if key == query_key(keys, node) else None
        if query is not None and query.needed is None:
            found[node] = entry
    return found


def _answers_to_queries(
    keys: KvKeys, entries: Mapping[str, Entry], in_use: RefHashes
) -> Iterator[UpdateRecord]:
    """Yield the answers to the queries that `unanswered_queries` returned.

    `in_use` must come from services that were listed after the queries were read.
    """
    for node, entry in sorted(entries.items()):
        query = InUseQuery.parse(entry.value)
        if query is not None:
            answer = replace(query, needed=query.hashes & in_use)
            reason = f"report to {node} which of its images services need"
            yield UpdateRecord(query_key(keys, node), answer.dump(), entry.index, reason)


def hash_service_images(workloads: Iterable[service_updates.Workload]) -> RefHashes:
    """Return the hashes of the images that services use, or would use after a rollback."""
    names = []
    for workload in workloads:
        for service in (workload.service, SwarmService.with_spec(workload.previous_spec)):
            names.append(service.template.image)
    return frozenset(map(hash_reference, filter(None, names)))


def _matches_swarm_pull(image: StoredImage, needed: RefHashes) -> bool:
    """Whether tasks and services account for all of the image's tags.

    A pull by digest sets no tag, so for an image without tags any of its names is enough.
    """
    named = needed.union(map(hash_reference, image.task_names))
    if image.tags:
        return named.issuperset(map(hash_reference, image.tags))
    return bool(named & hash_images([image]))


# -- Hashes of image references

_ID_DIGITS = 4  # a service may name an image by the beginning of its id


def hash_reference(name: str) -> str:
    """Return a short hash of an image reference, which is the same for all its spellings.

    A service needs an image if the hash of its reference is among the image's hashes. Workers and
    servers exchange hashes instead of names. A collision only keeps an image that could have been
    removed. If a reference has a digest, the Engine uses the digest and ignores the tag.
    """
    id_ = re.fullmatch(r"(?:sha256:)?([0-9a-f]+)", name)
    if id_:
        canonical = id_[1][:_ID_DIGITS]
    elif "@" in name:
        canonical = name.partition("@")[2]
    else:
        has_tag = ":" in name.rpartition("/")[2]
        canonical = familiar_name(name if has_tag else f"{name}:latest")
    return hashlib.sha256(canonical.encode(errors="replace")).hexdigest()[:HASH_DIGITS]


def hash_images(images: Iterable[StoredImage]) -> RefHashes:
    """Return the hashes of all references by which the Engine would find one of these images."""
    names: list[str] = []
    for image in images:
        # containerd's store finds an image by its digest even if it has no name left.
        names += [image.id, f"@{image.id}", *image.tags, *image.digests]
    return frozenset(map(hash_reference, names))


STEP = Step("room", requires=("swarm",), observe=observe, diff=diff, is_vital=False)
