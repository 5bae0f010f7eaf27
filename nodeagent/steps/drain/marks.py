"""The specs that a service goes through while some of its tasks move (decision 0026).

The Swarm starts a successor first only in an update. An update that adds a constraint replaces just
the tasks that break it, and one that takes it away replaces none. So a service has, in turn:

- `moving`: a constraint against the node, and the order start-first;
- `stopping`, if that fails: a spec by which the Swarm ends the successors, and not the old tasks;
- `ending`: the owner's spec, but for our label;
- `owners`: the owner's.

The label has all that is needed to get back, so any server can go on. It also carries the version
that `docker service rollback` would have brought: `ending` is what that command brings now.
"""

from __future__ import annotations

import copy
import hashlib
import json
from collections.abc import Collection
from dataclasses import asdict, dataclass, fields, replace

from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm_services import MOVE_LABEL, SwarmService, move_mark

MOVING = "moving"
STOPPING = "stopping"
ENDING = "ending"

_SECOND = 10**9  # the Engine's durations are in ns
_NO_PLATFORM = [{"Architecture": "none", "OS": "none"}]
# What an update goes by where the owner has said nothing: swarmkit api/defaults/service.go.
_USUAL_UPDATE = {"Parallelism": 1, "Monitor": 5 * _SECOND}


@dataclass(frozen=True)
class Mark:
    """What our label of a service says."""

    phase: str
    since: float = 0.0  # of this phase, in s since 1970
    nodes: tuple[str, ...] = ()  # the ids of those that its tasks leave
    keep: int = 0  # how many tasks stay there
    constraints: tuple[str, ...] = ()  # ours
    placement: JsonObject | None = None  # the owner's, as is the next
    update: JsonObject | None = None
    digest: str = ""  # of the owner's spec when the move began
    previous: JsonObject | None = None  # the version before that

    @classmethod
    def of(cls, spec: JsonObject | None) -> Mark | None:
        data = move_mark(spec or {})
        if data is None or "phase" not in data:
            return None
        known = {key.name: data[key.name] for key in fields(cls) if key.name in data}
        known["nodes"] = tuple(known.get("nodes", ()))
        known["constraints"] = tuple(known.get("constraints", ()))
        return cls(**known)


def owners(spec: JsonObject) -> JsonObject:
    """Return a spec without all that is ours; what the owner has changed meanwhile stays."""
    mark = Mark.of(spec)
    spec = copy.deepcopy(spec)
    section(spec, "Labels").pop(MOVE_LABEL, None)
    if mark is None or mark.phase == ENDING:
        return spec
    placement = section(spec, "TaskTemplate", "Placement")
    constraints = [
        each for each in placement.get("Constraints", ()) if each not in mark.constraints
    ]
    _put(placement, "Constraints", constraints or None)
    if placement.get("Platforms") == _NO_PLATFORM:
        _put(placement, "Platforms", (mark.placement or {}).get("Platforms"))
    if not placement and mark.placement is None:
        spec["TaskTemplate"].pop("Placement", None)
    if _without_zeros(section(spec, "UpdateConfig")) == _without_zeros(_update_config(mark)):
        _put(spec, "UpdateConfig", mark.update)
    return spec


def moving(service: SwarmService, nodes: Collection[str], keep: int, now: float) -> JsonObject:
    """Return the spec by which the tasks leave these nodes: all, or one if some are to stay."""
    mark = Mark(
        phase=MOVING,
        since=now,
        nodes=tuple(sorted(nodes)),
        keep=keep,
        digest=_digest(owners(service.spec)),
        previous=_version_before(service),
    )
    return _with_constraints(service.spec, mark, nodes)


def stopping(service: SwarmService, mark: Mark, nodes: Collection[str], now: float) -> JsonObject:
    """Return the spec by which the successors on these nodes end, and no others can start.

    The owner's would not do: of two tasks that both suit it, the Swarm keeps either.
    """
    since = mark.since if mark.phase == STOPPING else now
    mark = replace(_up_to_date(service, mark), phase=STOPPING, since=since)
    spec = _with_constraints(service.spec, mark, nodes)
    spec["TaskTemplate"]["Placement"]["Platforms"] = _NO_PLATFORM
    return spec


def ending(service: SwarmService, mark: Mark) -> JsonObject:
    """Return the owner's spec, with a label that carries the version before it."""
    previous = _up_to_date(service, mark).previous
    return _labelled(owners(service.spec), Mark(ENDING, nodes=mark.nodes, previous=previous))


def rolled_back_to(service: SwarmService, mark: Mark) -> JsonObject | None:
    """Return the version that the owner has asked for with a rollback; None if he has not.

    Only a rollback gives a service an `ending` right after the owner's same spec.
    """
    if mark.phase != ENDING or service.previous != owners(service.spec):
        return None
    return mark.previous


def _version_before(service: SwarmService) -> JsonObject | None:
    """Return what a rollback brings, as the owner wrote it."""
    if service.previous is None:
        return None
    previous = owners(service.previous)
    earlier_mark = Mark.of(service.previous)
    if earlier_mark is not None and previous == owners(service.spec):
        return earlier_mark.previous
    return previous


def _up_to_date(service: SwarmService, mark: Mark) -> Mark:
    """Return the mark with another version before, if the owner has updated the service since."""
    digest = _digest(owners(service.spec))
    if digest == mark.digest or service.previous is None:
        return mark
    return replace(mark, digest=digest, previous=owners(service.previous))


def _with_constraints(spec: JsonObject, mark: Mark, nodes: Collection[str]) -> JsonObject:
    spec = owners(spec)
    template = spec["TaskTemplate"]
    placement = template.get("Placement")
    owners_constraints = (placement or {}).get("Constraints", [])
    wanted = [f"node.id != {node}" for node in sorted(nodes)]
    ours = tuple(each for each in wanted if each not in owners_constraints)
    mark = replace(mark, constraints=ours, placement=placement, update=spec.get("UpdateConfig"))
    template["Placement"] = {**(placement or {}), "Constraints": [*owners_constraints, *ours]}
    spec["UpdateConfig"] = _update_config(mark)
    return _labelled(spec, mark)


def _update_config(mark: Mark) -> JsonObject:
    """Return how the Swarm is to replace tasks in this phase: at the owner's pace, if at all."""
    config = dict(mark.update or _USUAL_UPDATE)
    config |= {"Order": "start-first", "FailureAction": "pause", "MaxFailureRatio": 0}
    if mark.phase == STOPPING:
        return config | {"Parallelism": 0, "Delay": 0}
    if mark.keep:  # it waits after the first one until the move is over
        return config | {"Parallelism": 1, "Delay": 86400 * _SECOND}
    return config


def _labelled(spec: JsonObject, mark: Mark) -> JsonObject:
    label = json.dumps(_without_zeros(asdict(mark)), separators=(",", ":"))
    return {**spec, "Labels": {**section(spec, "Labels"), MOVE_LABEL: label}}


def _without_zeros(values: JsonObject) -> JsonObject:
    """Return an object as the Engine gives it back; an empty one in it is something."""
    return {key: value for key, value in values.items() if value or value == {}}


def _put(values: JsonObject, key: str, value: object) -> None:
    """Set a key, or with None remove it."""
    values[key] = value
    if value is None:
        del values[key]


def _digest(spec: JsonObject) -> str:
    text = json.dumps(spec, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
