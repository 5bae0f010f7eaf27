"""The step `room`: when the disk runs short, images go that the Swarm brought and needs no more.

An image goes only if the Swarm has brought it (origins.py), no container has it, and no service
names it, now or after a rollback. A manager looks at the services itself, and a worker asks
(questions.py). Without a fresh answer nothing is removed.

The step never waits and never blocks: a node that is short of space is still ready. With
`keep_free: never` it still notes whose each image is, which could not be told later.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from nodeagent.converge.changes import Change
from nodeagent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.converge.plan import Plan, Step, change, done
from nodeagent.features.disk import image_origins, image_ref_hashes, in_use_query
from nodeagent.features.disk.image_origins import Origins
from nodeagent.features.disk.image_ref_hashes import Marks
from nodeagent.features.disk.in_use_query import Question
from nodeagent.features.drain import workloads
from nodeagent.machine.engine_images import ImageStore, StoredImage
from nodeagent.machine.model import ABSENT, Entry
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.node import data_disks
from nodeagent.steps.records.kv_keys import Keys

ASK_AGAIN_S = 300.0  # about images that services needed: each question wakes all servers
MAX_ASKED = 200  # images in one question, which keeps it below `questions.MAX_CHARACTERS`
MAX_REMOVED = 10  # images, before the age of the answer is looked at again
MAX_NAMED = 5  # images in one sentence


@dataclass(frozen=True)
class RemoveImage:
    """Remove an image from the user's Engine, unless somebody has taken it up meanwhile."""

    image: StoredImage

    def __str__(self) -> str:
        return f"remove the image {self.image.name}, which no service needs"

    def apply(self, host: Host) -> None:
        host.engine_images.remove(self.image)


@dataclass(frozen=True)
class NoteOrigins:
    """Remember who has brought each image."""

    noted: Origins = field(repr=False)

    def __str__(self) -> str:
        return "note which images the Swarm has brought"

    def apply(self, host: Host) -> None:
        host.files.write(image_origins.FILE, self.noted.dump(), 0o600)


@dataclass(frozen=True, kw_only=True)
class RoomState:
    """What a member of a native Swarm knows of its images."""

    node: str
    now: float  # in s since 1970
    store: ImageStore
    noted: Origins
    own_question: Entry = ABSENT
    open_questions: Mapping[str, Entry] = field(default_factory=dict)  # that a manager is to answer
    in_use: Marks | None = None  # by services; a manager lists them when it has a use for that


def observe(spec: NodeSpec, host: Host) -> RoomState | None:
    """Return None outside a native Swarm."""
    info = host.engine.info()
    if info is None or info.swarm.state != "active":
        return None
    keys = Keys(spec.key_prefix)
    node = host.network.hostname()
    own_key = in_use_query.key_of(keys, node)
    containerd_root = data_disks.root_of_containerd(host.files.read(data_disks.CONTAINERD_CONFIG))
    noted = Origins.parse(host.files.read(image_origins.FILE))
    state = RoomState(
        node=node,
        store=host.engine_images.store(containerd_root, noted.judged),
        noted=noted,
        own_question=host.consul.get(own_key).get(own_key, ABSENT),
        now=host.clock.now(),  # last: the calls above may have taken long
    )
    if not (spec.is_server and info.swarm.is_manager):
        return state
    entries = host.consul.get(in_use_query.prefix_of_all(keys))
    state = replace(state, open_questions=in_use_query.unanswered(keys, entries))
    if state.open_questions or _in_doubt(spec, state):
        # Last of all: a service that has brought one of these images is then on the list.
        services = host.engine.swarm_services()
        with_records = workloads.collect(services, (), keys, host.consul.get(keys.moves))
        state = replace(state, in_use=image_ref_hashes.of_services(with_records))
    return state


def diff(spec: NodeSpec, state: RoomState | None) -> Plan:
    if state is None:
        return done("images are removed only in a native Swarm")
    keys = Keys(spec.key_prefix)
    answers = in_use_query.answers(keys, state.open_questions, state.in_use or Marks())
    own_plan = _own_plan(spec, state)
    changes = (*answers, *own_plan.changes)
    return change(*changes) if changes else own_plan


def _own_plan(spec: NodeSpec, state: RoomState) -> Plan:
    """Remove what may go, or else ask. A note comes last, for on a full disk it fails."""
    key = in_use_query.key_of(Keys(spec.key_prefix), state.node)
    doubtful = _in_doubt(spec, state)
    if not doubtful and state.own_question != ABSENT:
        return change(DeleteKeys((key,), "withdraw the question about this node's images"))

    store = state.store
    question = _question_about(doubtful, state)
    present = _origins_now(state.noted, store, question, state.now)
    unused = present.unused(store.images)
    changes: list[Change] = []
    if question is not None and question.allows_removal(state.now):
        unneeded = [image for image in unused if question.is_unneeded(image)]
        changes += _removals(unneeded[:MAX_REMOVED], _lacking_bytes(spec, store))
    if doubtful and _is_to_ask(question, doubtful, state.now):
        text = Question(int(state.now), image_ref_hashes.of_images(doubtful)).dump()
        reason = f"ask the servers whether a service needs {_names(doubtful)}"
        changes.append(UpdateRecord(key, text, state.own_question.index, reason))
    if present != state.noted:
        changes.append(NoteOrigins(present))
    if changes:
        return change(*changes)

    is_unanswered = question is not None and question.needed is None
    summary = _summary(spec, store, unused, is_unanswered=is_unanswered)
    return done(summary, is_pending=question is not None and question.is_awaited(state.now))


def _origins_now(
    noted: Origins, store: ImageStore, question: Question | None, now: float
) -> Origins:
    """Judge the new images; those that the servers do not explain in time stay for good."""
    if question is None or question.is_awaited(now):
        return noted.updated(store.images)
    return noted.updated(store.images, question.asked, question.needed or Marks())


def _lacking_bytes(spec: NodeSpec, store: ImageStore) -> float:
    """Return how much less is free than the spec wants; 0 or less where there is room."""
    return spec.disk.free_share * store.size_bytes - store.free_bytes


def _in_doubt(spec: NodeSpec, state: RoomState) -> list[StoredImage]:
    """Return the images of which this node has to know whether a service needs them."""
    store = state.store
    present = state.noted.updated(store.images)
    images = present.undecided(store.images)
    if _lacking_bytes(spec, store) > 0:
        images += present.unused(store.images)
    return images[:MAX_ASKED]


def _question_about(images: Sequence[StoredImage], state: RoomState) -> Question | None:
    """Return the question that covers all these images, if any; a manager answers its own."""
    if not images:
        return None
    asked = image_ref_hashes.of_images(images)
    if state.in_use is not None:
        return Question(int(state.now), asked, asked & state.in_use)
    question = Question.parse(state.own_question.value)
    return question if question is not None and asked <= question.asked else None


def _is_to_ask(question: Question | None, images: Sequence[StoredImage], now: float) -> bool:
    """An old answer is good enough to keep an image, though not to remove one."""
    if question is None:
        return True
    if question.needed is None:
        return False
    if any(map(question.is_unneeded, images)):
        return not question.allows_removal(now)
    return not question.is_younger(ASK_AGAIN_S, now)


def _removals(unneeded: Sequence[StoredImage], lacking_bytes: float) -> Iterator[Change]:
    """Remove as few as can be enough. Where they share layers, the next round removes more."""
    for image in unneeded:
        if lacking_bytes > 0:
            yield RemoveImage(image)
            lacking_bytes -= image.size_bytes


def _summary(
    spec: NodeSpec, store: ImageStore, unused: Sequence[StoredImage], *, is_unanswered: bool
) -> str:
    """Say how much is free, and what goes next."""
    percent = 100 * store.free_bytes // max(store.size_bytes, 1)
    free = f"{percent}% of the disk of {store.directory} is free"
    wanted = spec.disk.keep_free
    if not spec.disk.free_share:
        return f"{free}; all images stay, for disk.keep_free is {wanted}"
    if _lacking_bytes(spec, store) <= 0:
        if not unused:
            return f"{free}; no image would go below {wanted}"
        return f"{free}; next to go below {wanted}, unless a service needs them: {_names(unused)}"
    if unused and is_unanswered:
        return f"only {free}; no server has said yet whether a service needs {_names(unused)}"
    return f"only {free}, and no image can go: each is in use, or not known to be the Swarm's"


def _names(images: Sequence[StoredImage]) -> str:
    names = ", ".join(image.name for image in images[:MAX_NAMED])
    others = len(images) - MAX_NAMED
    return f"{names} and {others} more" if others > 0 else names


STEP = Step("room", requires=("swarm",), observe=observe, diff=diff, is_vital=False)
