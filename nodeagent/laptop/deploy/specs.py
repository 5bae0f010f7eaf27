"""A stack as the Engine's specs: the result of translating its files, and the input of the plan.

The specs refer to networks, configs and secrets by name, and to images by tag. The plan adds what
depends on the cluster: ids, digests, the versions of configs and secrets, and pins.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property
from typing import Literal

from nodeagent.core.errors import Problem
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.build.local_image import LocalImage
from nodeagent.laptop.deploy.read.project import Place
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.volumes import data_risks
from nodeagent.shared.volumes.mounts import CONCURRENT_LABEL, SharedStorage

IMAGE_LABEL = "com.docker.stack.image"  # the image as it is written in the file
MANAGER_CONSTRAINT = "node.role==manager"  # which `deploy` adds if a service mounts Docker's socket

Condition = Literal["service_started", "service_healthy", "service_completed_successfully"]
FileKind = Literal["config", "secret"]
#: When a tag gets its registry's digest. `default` is `missing` for an image that has a volume.
PullPolicy = Literal["always", "missing", "default"]
#: When a service's `build` is used: `if_missing` applies if no registry has its `image`, `always`
#: if `pull_policy` asks for it, and `only` if it has no `image`.
BuildPolicy = Literal["never", "if_missing", "always", "only"]

_TWO_WRITERS_FIXES = {
    "start-first": "write `order: stop-first` in its update_config",
    "replicas": "write `replicas: 1`; or, for a volume on each node, "
    "`placement: {max_replicas_per_node: 1}`",
}


@frozen_dataclass
class LocalVolume:
    """A mount of a volume that replaces a writable directory of the project."""

    key: str
    name: str
    source: str  # such as `./data`
    target: str
    place: Place
    is_read_only: bool
    has_files: bool  # the directory has, and the user has not chosen the volume

    @property
    def choices(self) -> list[str]:
        """The edits with which the user decides what the directory is."""
        read_only = replace(self, is_read_only=True).item(self.source)
        return [
            f"to deploy its files with each release, make its mounts read-only: `- {read_only}`",
            f"to keep data in a volume, which no release updates, write `- {self.item(self.key)}` "
            f"here, and `volumes: {{{self.key}: {{}}}}` at the top level",
            "to use the image's files, remove the mount",
        ]

    def item(self, source: str) -> str:
        """Return the mount as a file has it, with this source."""
        if ":" not in source + self.target:
            return quoted(f"{source}:{self.target}" + ":ro" * self.is_read_only)
        kind = "volume" if source == self.key else "bind"
        long = {"type": kind, "source": source, "target": self.target}
        return quoted({**long, "read_only": self.is_read_only})


@frozen_dataclass
class ServiceSpec:
    """A service of the file."""

    key: str
    place: Place
    spec: JsonObject = field(repr=False)  # the body of `POST /services/create`
    #: By full name. They are services of this stack, and form no cycle.
    depends_on: Mapping[str, Condition] = field(default_factory=dict)
    is_implied_job: bool = False  # it is a job only because another service awaits its completion
    has_restart: bool = True  # the file says what to do when it exits
    pull_policy: PullPolicy = "default"
    build_policy: BuildPolicy = "never"
    #: The sources of its bind mounts with `create_host_path: false`, which must not be created.
    required_paths: Collection[str] = ()
    local_volumes: Sequence[LocalVolume] = ()
    own_replicas: int | None = None  # in the file, if `--scale` has replaced that number

    @cached_property
    def service(self) -> SwarmService:
        return SwarmService.with_spec(self.spec)

    @property
    def name(self) -> str:
        return self.service.name

    def problem(self, message: str, hint: str = "") -> Problem:
        return self.place.problem(f"service {self.key}", message, hint)


@frozen_dataclass
class NetworkSpec:
    """A network that a service uses, other than `host` and the Engine's other own networks."""

    key: str
    place: Place
    name: str
    spec: JsonObject | None  # the body of `POST /networks/create`; None if it is external


@frozen_dataclass
class FileSpec:
    """A config or a secret."""

    kind: FileKind
    key: str
    place: Place
    name: str  # by which the services' specs refer to it
    spec: JsonObject | None  # to create it, without `Data`; None if it is external
    content: bytes = field(default=b"", repr=False)
    is_versioned: bool = False  # it has no `name` of its own, so it is named after its content


@frozen_dataclass
class StackSpecs:
    """Everything that a stack should consist of."""

    name: str
    services: Sequence[ServiceSpec]
    networks: Sequence[NetworkSpec] = ()
    files: Sequence[FileSpec] = ()
    external_volumes: Collection[str] = ()
    inactive_services: Collection[str] = ()  # full names; not deployed, and not pruned either
    notes: Sequence[str] = ()  # whole sentences, about keys that cannot matter or were translated
    #: The project's read-only directories that the services mount, by their digests.
    directories: Mapping[str, LocalImage] = field(default_factory=dict)

    @cached_property
    def by_name(self) -> dict[str, ServiceSpec]:
        return {service.name: service for service in self.services}

    def pulling(self) -> StackSpecs:
        """Return the stack in which every service gets the newest image of its tag."""
        services = [replace(each, pull_policy="always") for each in self.services]
        return replace(self, services=services)

    def two_writers(self, shared: SharedStorage) -> Iterator[Problem]:
        """Yield a problem for each service whose own tasks would write to one volume."""
        for each in self.services:
            for risk in data_risks.find_risks([each.service], shared):
                label = f"`labels: [{CONCURRENT_LABEL}=true]`"
                hint = f"under deploy, {_TWO_WRITERS_FIXES[risk.kind]}; or, if it is safe, {label}"
                yield each.problem(risk.describe_writers(), hint)


def quoted(value: object) -> str:
    """Return a value as a Compose file needs it, on one line."""
    text = json.dumps(value, ensure_ascii=False).replace("$", "$$")
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in text)


def mounts_engine_socket(service: SwarmService) -> bool:
    return any(mount.source.endswith("/run/docker.sock") for mount in service.template.mounts)
