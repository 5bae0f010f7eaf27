"""The last releases of a stack, which `rollback` deploys again.

Each is a config of the Swarm that no service uses. Only managers have it, the cluster's backup
contains it, and `docker stack rm` removes it with its stack. This module has no side effects.
"""

from __future__ import annotations

import base64
import copy
import hashlib
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.laptop.deploy.complete.images import VOLUMES_LABEL
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.on_node import ObjectRequest
from nodeagent.laptop.deploy.plan.object_plan import FileId, used_files
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.plan.service_plan import LOGIN_LABEL, ServiceChange, with_network_names
from nodeagent.laptop.deploy.releases.origin import ORIGIN_LABEL, Inputs, Origin, newest_inputs
from nodeagent.laptop.deploy.specs import IMAGE_LABEL, Condition
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import (
    JOB_RESULT_LABEL,
    STACK_LABEL,
    SwarmService,
    with_constraints,
)
from nodeagent.shared import jobs, service_fields
from nodeagent.shared.added_settings import without_added
from nodeagent.shared.backups import holds
from nodeagent.shared.records.release_records import (
    RELEASE_LABEL,
    RESULT_LABEL,
    RESULT_UP,
    release_text,
)
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.shared.service_state import Ages, has_succeeded, state_of
from nodeagent.shared.volumes.writers import PARTNERS_LABEL

KEPT_RELEASES = 5
#: JSON: the numbers of replicas that later deployments have set, since that alone is no release.
REPLICAS_LABEL = "nodeagent.release-replicas"
#: The services other than jobs that have run once and ended, separated by commas.
FINISHED_LABEL = "nodeagent.release-finished"
#: The services that `--scale` has stopped in each deployment of the release; likewise.
NOT_RUN_LABEL = "nodeagent.release-not-run"
#: The digests of the notices that its deployments have printed; likewise.
NOTICES_LABEL = "nodeagent.release-notices"
UNFINISHED, FAILED, ROLLED_BACK, UP = "unfinished", "failed", "rolled back", RESULT_UP
MAX_BYTES = 500 * 1024 - 1  # of a config in Docker 20.10
_OUR_LABELS = (PARTNERS_LABEL, LOGIN_LABEL, VOLUMES_LABEL, JOB_RESULT_LABEL)
_MAX_PREFIX = 40  # of the stack's name, in a config's name of at most 64 characters


@frozen_dataclass
class StoredService:
    """A service as the file had it, with its image's digest and the versions of its secrets."""

    spec: JsonObject = field(repr=False)
    depends_on: Mapping[str, Condition] = field(default_factory=dict)


@frozen_dataclass
class Content:
    """What is stored, as JSON that is compressed with zlib."""

    services: Mapping[str, StoredService]  # by the full name
    networks: Mapping[str, JsonObject] = field(default_factory=dict)  # to create them again
    others: tuple[str, ...] = ()  # the stack's services that the deployment has left alone
    rollback_to: int = 0

    @cached_property
    def swarm_services(self) -> list[SwarmService]:
        return [SwarmService.with_spec(each.spec) for each in self.services.values()]

    def changes_since(self, earlier: Content) -> Iterator[tuple[str, list[str]]]:
        """Yield each service that differs, with what differs. No value is included."""
        for name in sorted({*self.services, *earlier.services}):
            old, new = earlier.services.get(name), self.services.get(name)
            if old is None or new is None:
                yield name, ["added" if new else "removed"]
            elif found := _changes(old.spec, new.spec):
                yield name, list(map(_summary, found))

    def is_same_as(self, other: Content) -> bool:
        """Whether they are the same release. The numbers of replicas may differ."""
        if self.services.keys() != other.services.keys():
            return False
        pairs = [(each.spec, other.services[name].spec) for name, each in self.services.items()]
        found = [each for own, others in pairs if own != others for each in _changes(own, others)]
        return all(each.name.endswith("replicas") for each in found)

    @cached_property
    def replicas(self) -> dict[str, int]:
        """Of the replicated services."""
        return {each.name: each.replicas for each in self.swarm_services if each.is_replicated}

    def scaled(self, replicas: Mapping[str, int]) -> Content:
        services = dict(self.services)
        for name in self.replicas.keys() & replicas.keys():
            mode = {"Replicated": {"Replicas": replicas[name]}}
            services[name] = replace(services[name], spec={**services[name].spec, "Mode": mode})
        return replace(self, services=services)


@frozen_dataclass
class _Replicas:
    """The value of REPLICAS_LABEL."""

    services: Mapping[str, int]


@frozen_dataclass
class Outcome:
    """What a deployment adds to the record of its release."""

    replicas: Mapping[str, int] = field(default_factory=dict)  # in its files
    not_run: Collection[str] = ()
    finished: Collection[str] = ()
    notices: Collection[str] = ()


@frozen_dataclass
class Release:
    """A stored release, with its entry of `GET /configs`."""

    entry: JsonObject = field(repr=False)
    number: int
    content: Content

    @property
    def name(self) -> str:
        return str(self.entry["Spec"]["Name"])

    @property
    def result(self) -> str:
        """A release that has been up once stays `up`, even if deploying it again fails."""
        return str(self.entry["Spec"]["Labels"].get(RESULT_LABEL, UNFINISHED))

    @property
    def created_at(self) -> float:
        return read_time(self.entry.get("CreatedAt"))

    @property
    def finished(self) -> list[str]:
        """The services that are known to run once, although they are not jobs."""
        return self._listed(FINISHED_LABEL)

    @property
    def not_run(self) -> set[str]:
        return set(self._listed(NOT_RUN_LABEL))

    @property
    def has_run_anything(self) -> bool:
        services = [each for each in self.content.swarm_services if not each.is_job]
        return any(e.is_global or (e.replicas and e.name not in self.not_run) for e in services)

    def has_printed(self, notice: str) -> bool:
        return _digest_of(notice) in self._listed(NOTICES_LABEL)

    @property
    def origin(self) -> Origin:
        return Origin.in_labels(self.entry["Spec"]["Labels"])

    def with_inputs(self, inputs: Inputs) -> ObjectRequest:
        """Return the request that records other files for the same content."""
        label = json_records.dump(replace(self.origin, inputs=inputs))
        return self._with_labels({**self.entry["Spec"]["Labels"], ORIGIN_LABEL: label})

    def with_result(self, result: str, outcome: Outcome) -> ObjectRequest | None:
        """Return the request that records these; None if they are known. A stop is not recorded."""
        before = self.entry["Spec"]["Labels"]
        labels = {**before, RESULT_LABEL: UP if self.result == UP else result}
        own = self.content.replicas
        running = own | {name: it for name, it in outcome.replicas.items() if it and name in own}
        if running != own:
            labels[REPLICAS_LABEL] = json_records.dump(_Replicas(running))
        not_run = set(outcome.not_run)
        if self.result == UP:
            not_run = self.not_run & not_run if result == UP else self.not_run
        lists = {
            FINISHED_LABEL: {*outcome.finished, *self.finished},
            NOT_RUN_LABEL: not_run,
            NOTICES_LABEL: {*map(_digest_of, outcome.notices), *self._listed(NOTICES_LABEL)},
        }
        for label, items in lists.items():
            if items != set(self._listed(label)):
                labels[label] = ",".join(sorted(items))
        return None if labels == before else self._with_labels(labels)

    def _listed(self, label: str) -> list[str]:
        return list(filter(None, str(self.entry["Spec"]["Labels"].get(label, "")).split(",")))

    def _with_labels(self, labels: Mapping[str, str]) -> ObjectRequest:
        path = f"/configs/{self.entry['ID']}/update?version={self.entry['Version']['Index']}"
        return ObjectRequest(self.name, path, {**self.entry["Spec"], "Labels": labels})


@frozen_dataclass
class History:
    """The releases of one stack."""

    stack: str
    releases: Sequence[Release]  # the oldest first
    last_number: int = 0  # including releases that cannot be read
    has_current: bool = True  # False: the release that is being deployed could not be stored

    @classmethod
    def parse(cls, stack: str, entries: Sequence[JsonObject]) -> History:
        releases, numbers = [], [0]
        for entry in entries:
            number = str(nested_object(entry, "Spec", "Labels").get(RELEASE_LABEL))
            if number.isdecimal():
                numbers.append(int(number))
                if content := _decode(entry["Spec"].get("Data", "")):
                    label = entry["Spec"]["Labels"].get(REPLICAS_LABEL)
                    later = json_records.parse(_Replicas, label) or _Replicas({})
                    releases.append(Release(entry, int(number), content.scaled(later.services)))
        return cls(stack, sorted(releases, key=lambda each: each.number), max(numbers))

    @property
    def current(self) -> Release | None:
        return self.releases[-1] if self.releases and self.has_current else None

    @property
    def previous(self) -> Release | None:
        """The last other release that was up and ran something, and that no rollback has left.

        A service that has never run in a release may not work in it, unless it is stopped anyway.
        """
        excluded = [each.content for each in self.releases[-1:]]
        stopped = {name for each in self.releases[-1:] for name in each.not_run}
        suitable: list[Release] = []
        for release in reversed(self.releases):
            content = release.content
            is_excluded = any(map(content.is_same_as, excluded))
            has_run = release.has_run_anything and release.not_run <= stopped
            if release.result == UP and has_run and not is_excluded:
                suitable.append(release)
            if content.rollback_to:
                left = [r for r in self.releases if content.rollback_to < r.number < release.number]
                excluded += [each.content for each in left if not each.content.is_same_as(content)]
        if not suitable:
            return None
        # Release 0.6.0 has stored a stop for maintenance as a release of its own.
        twins = [each for each in suitable if each.content.is_same_as(suitable[0].content)]
        return min(twins, key=lambda each: list(each.content.replicas.values()).count(0))

    @property
    def fallback(self) -> Release | None:
        """The release that was up before the current one, unless that has been up itself."""
        good = [each for each in self.releases if each.result == UP]
        return good[-1] if good and self.current not in (None, good[-1]) else None

    @property
    def surplus(self) -> list[Release]:
        """The releases to remove. Failed deployments never push out the last good release."""
        were_up = [each for each in self.releases if each.result == UP]
        good = [each for each in were_up if each.has_run_anything]
        kept = were_up[-1:] + good[-1:] + [each for each in good if not each.not_run][-1:]
        return [each for each in self.releases[:-KEPT_RELEASES] if each not in kept]

    def has_printed(self, notice: str) -> bool:
        """Whether a deployment of the last release that was up has printed it."""
        good = [each for each in self.releases if each.result == UP]
        return bool(good) and good[-1].has_printed(notice)

    @property
    def service_names(self) -> set[str]:
        return {name for each in self.releases for name in each.content.services}

    @property
    def inputs(self) -> Inputs | None:
        return newest_inputs({each.number: each.origin for each in self.releases})

    def as_seen(self, seen: Observation) -> History:
        """Return the history in which the current release is up, if the Swarm shows that."""
        current = self.current
        if current is None or current.result == UP or not is_up(current.content, seen):
            return self
        spec = current.entry["Spec"]
        spec = {**spec, "Labels": {**spec["Labels"], RESULT_LABEL: UP}}
        current = replace(current, entry={**current.entry, "Spec": spec})
        return replace(self, releases=[*self.releases[:-1], current])

    @property
    def files(self) -> set[FileId]:
        """The configs and secrets that the kept releases use."""
        kept = [each for each in self.releases if each not in self.surplus]
        return used_files([service for each in kept for service in each.content.swarm_services])

    def additions(
        self,
        contents: Sequence[tuple[Content, str]],
        rollback_to: Release | None = None,
        origin: Origin | None = None,
    ) -> list[ObjectRequest]:
        """Return the requests that store these as the next releases, each with its result.

        A rollback does not run what has finished in its release, and so has to inherit that list.
        `origin` is that of the last one.
        """
        prefix = self.stack
        if len(prefix) > _MAX_PREFIX:
            prefix = f"{prefix[:_MAX_PREFIX]}.{hashlib.sha256(prefix.encode()).hexdigest()[:6]}"
        requests = []
        for number, (content, result) in enumerate(contents, self.last_number + 1):
            name = f"{prefix}.release-{number}"
            labels = {STACK_LABEL: self.stack, RELEASE_LABEL: str(number), RESULT_LABEL: result}
            if rollback_to and rollback_to.finished:
                labels[FINISHED_LABEL] = ",".join(rollback_to.finished)
            if origin and number == self.last_number + len(contents):
                labels[ORIGIN_LABEL] = json_records.dump(origin)
            body = {
                "Name": name,
                "Labels": labels,
                "Data": base64.b64encode(_encode(content)).decode(),
            }
            requests.append(ObjectRequest(name, "/configs/create", body))
        return requests


def _changes(old: JsonObject, new: JsonObject) -> list[service_fields.Difference]:
    found = [each for each in service_fields.differences(old, new) if IMAGE_LABEL not in each.name]
    if old.get("Mode", {}).keys() != new.get("Mode", {}).keys():
        found.insert(0, service_fields.Difference("mode", "task", "changed"))
    return found


def _summary(difference: service_fields.Difference) -> str:
    """Only a new tag is worth printing. The commit identifies an image that was built."""
    old, new = (str(each).partition("@")[0] for each in (difference.before, difference.after))
    return f"image {new}" if difference.name == "image" and old != new else difference.name


def _digest_of(notice: str) -> str:
    return hashlib.sha256(notice.encode()).hexdigest()[:6]


def fits(content: Content) -> bool:
    return len(_encode(content)) <= MAX_BYTES


def _encode(content: Content) -> bytes:
    return zlib.compress(json_records.dump(content).encode())


def _decode(data: str) -> Content | None:
    return json_records.parse(Content, release_text(data))


def planned_content(plan: Plan) -> Content:
    services = {
        change.name: StoredService(_resolved_spec(change), change.wanted.depends_on)
        for change in plan.services
    }
    networks = {each.name: each.spec for each in plan.stack.networks if each.spec}
    others = {*plan.stack.inactive_services, *(each.name for each in plan.left_over)}
    return Content(services, networks, tuple(sorted(others)))


def _resolved_spec(change: ServiceChange) -> JsonObject:
    """Pins are left out, because they are decided again in each deployment. So is `--scale`."""
    spec, sent = copy.deepcopy(change.wanted.spec), change.service.template
    if (replicas := change.wanted.own_replicas) is not None:
        spec["Mode"] = {mode: dict.fromkeys(it, replicas) for mode, it in spec["Mode"].items()}
    template = spec["TaskTemplate"]
    for key in sent.container.keys() & {"Image", "Secrets", "Configs"}:
        template["ContainerSpec"][key] = sent.container[key]
    if platforms := [each.data for each in sent.platforms]:
        template["Placement"] = {**nested_object(template, "Placement"), "Platforms": platforms}
    return spec


def running_content(stack: str, seen: Observation) -> Content:
    """Return the stack as it runs, for a stack that was deployed without storing a release."""
    services = {}
    for present in (each for each in seen.swarm.services if each.stack == stack):
        if present.is_one_off:
            continue
        service = SwarmService.with_spec(without_added(jobs.spec_of_last_run(present)))
        constraints = [
            each for each in holds.other_constraints(service) if LOCATION_PREFIX not in each
        ]
        spec = with_network_names(with_constraints(service, constraints), seen)
        labels = {key: value for key, value in service.labels.items() if key not in _OUR_LABELS}
        services[service.name] = StoredService({**spec, "Labels": labels})
    return Content(services)


def is_up(content: Content, seen: Observation) -> bool:
    """Whether the Swarm runs a release now, whatever has become of the command that sent it."""
    swarm, ages = seen.swarm, Ages(seen.engine.now)
    for stored in content.swarm_services:
        present = swarm.by_name.get(stored.name)
        if content.rollback_to and (stored.is_job or (present and present.is_job)):
            continue  # a rollback does not run it
        if present is None or not has_definition(present, stored, seen):
            return False
        if present.is_job:
            is_skipped = not (stored.replicas or stored.is_global)
            is_done = is_skipped or has_succeeded(present, swarm.tasks_of(present))
        else:
            is_stopped = stored.replicas and not present.replicas
            is_done = not (is_stopped or state_of(swarm, present, ages).is_awaited)
        if not is_done:
            return False
    return True


def has_definition(present: SwarmService, stored: SwarmService, seen: Observation) -> bool:
    """The placement is left out, because it depends on the cluster."""
    is_converted = stored.is_swarm_job and not present.is_swarm_job
    wanted = jobs.as_service(stored) if is_converted else stored.spec
    found = service_fields.differences(with_network_names(present.spec, seen), wanted)
    return not any(
        each.part in ("task", "endpoint")
        or (each.name.startswith("deploy.labels") and each.name.split()[1] not in _OUR_LABELS)
        for each in found
    )
