"""The last releases of a stack, which `rollback` deploys again.

Each is a config of the Swarm that no service uses. Only managers have it, the cluster's backup
contains it, and `docker stack rm` removes it with its stack. This module has no side effects.
"""

from __future__ import annotations

import base64
import copy
import hashlib
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field
from functools import cached_property

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.laptop.deploy import fields
from nodeagent.laptop.deploy.images import VOLUMES_LABEL
from nodeagent.laptop.deploy.object_plan import FileId, used_files
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.on_node import RELEASE_LABEL
from nodeagent.laptop.deploy.plan import Plan
from nodeagent.laptop.deploy.service_plan import LOGIN_LABEL, ServiceChange, with_network_names
from nodeagent.laptop.deploy.specs import IMAGE_LABEL, Condition
from nodeagent.laptop.deploy.target import ObjectRequest
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService, with_constraints
from nodeagent.shared.backups import holds
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.shared.volumes.writers import PARTNERS_LABEL

KEPT_RELEASES = 5
RESULT_LABEL = "nodeagent.release-result"
UNFINISHED, FAILED, UP = "unfinished", "failed", "up"
MAX_BYTES = 500 * 1024 - 1  # of a config in Docker 20.10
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
                continue
            found = [str(each) for each in fields.differences(old.spec, new.spec)]
            found = [each for each in found if IMAGE_LABEL not in each]
            if found or old.spec.get("Mode", {}).keys() != new.spec.get("Mode", {}).keys():
                yield name, found or ["mode: changed"]

    def is_same_as(self, other: Content) -> bool:
        return next(self.changes_since(other), None) is None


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

    def with_result(self, result: str) -> ObjectRequest:
        spec = self.entry["Spec"]
        path = f"/configs/{self.entry['ID']}/update?version={self.entry['Version']['Index']}"
        body = {**spec, "Labels": {**spec["Labels"], RESULT_LABEL: result}}
        return ObjectRequest(self.name, path, body)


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
                    releases.append(Release(entry, int(number), content))
        return cls(stack, sorted(releases, key=lambda each: each.number), max(numbers))

    @property
    def current(self) -> Release | None:
        return self.releases[-1] if self.releases and self.has_current else None

    @property
    def previous(self) -> Release | None:
        """The last release that was up, and differs from the current one."""
        for release in self.releases[-2::-1]:
            if release.result == UP and not release.content.is_same_as(self.releases[-1].content):
                return release
        return None

    @property
    def surplus(self) -> list[Release]:
        """The releases to remove. Failed deployments never push out the last good release."""
        last_up = [each for each in self.releases if each.result == UP][-1:]
        return [each for each in self.releases[:-KEPT_RELEASES] if each not in last_up]

    @property
    def files(self) -> set[FileId]:
        """The configs and secrets that the kept releases use."""
        kept = [each for each in self.releases if each not in self.surplus]
        return used_files([service for each in kept for service in each.content.swarm_services])

    def additions(self, contents: Sequence[tuple[Content, str]]) -> list[ObjectRequest]:
        """Return the requests that store these as the next releases, each with its result."""
        prefix = self.stack
        if len(prefix) > _MAX_PREFIX:
            prefix = f"{prefix[:_MAX_PREFIX]}.{hashlib.sha256(prefix.encode()).hexdigest()[:6]}"
        requests = []
        for number, (content, result) in enumerate(contents, self.last_number + 1):
            name = f"{prefix}.release-{number}"
            labels = {STACK_LABEL: self.stack, RELEASE_LABEL: str(number), RESULT_LABEL: result}
            body = {
                "Name": name,
                "Labels": labels,
                "Data": base64.b64encode(_encode(content)).decode(),
            }
            requests.append(ObjectRequest(name, "/configs/create", body))
        return requests


def fits(content: Content) -> bool:
    return len(_encode(content)) <= MAX_BYTES


def _encode(content: Content) -> bytes:
    return zlib.compress(json_records.dump(content).encode())


def _decode(data: str) -> Content | None:
    try:
        return json_records.parse(Content, zlib.decompress(base64.b64decode(data)).decode())
    except (ValueError, zlib.error):
        return None


def planned_content(plan: Plan) -> Content:
    services = {
        change.name: StoredService(_resolved_spec(change), change.wanted.depends_on)
        for change in plan.services
    }
    networks = {each.name: each.spec for each in plan.stack.networks if each.spec}
    others = {*plan.stack.inactive_services, *(each.name for each in plan.left_over)}
    return Content(services, networks, tuple(sorted(others)))


def _resolved_spec(change: ServiceChange) -> JsonObject:
    """Pins are left out, because they are decided again in each deployment."""
    spec, sent = copy.deepcopy(change.wanted.spec), change.service.template
    template = spec["TaskTemplate"]
    for key in sent.container.keys() & {"Image", "Secrets", "Configs"}:
        template["ContainerSpec"][key] = sent.container[key]
    if platforms := [each.data for each in sent.platforms]:
        template["Placement"] = {**nested_object(template, "Placement"), "Platforms": platforms}
    return spec


def running_content(stack: str, seen: Observation) -> Content:
    """Return the stack as it runs, for a stack that was deployed without storing a release."""
    services = {}
    for service in (each for each in seen.swarm.services if each.stack == stack):
        constraints = [
            each for each in holds.other_constraints(service) if LOCATION_PREFIX not in each
        ]
        spec = with_network_names(with_constraints(service, constraints), seen)
        ours = (PARTNERS_LABEL, LOGIN_LABEL, VOLUMES_LABEL)
        labels = {key: value for key, value in service.labels.items() if key not in ours}
        services[service.name] = StoredService({**spec, "Labels": labels})
    return Content(services)
