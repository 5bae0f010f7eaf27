"""Chooses the digest with which a service's image is deployed, and records what it declares."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import field

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.laptop.deploy.specs import ServiceSpec
from nodeagent.machine.docker.data_on_node import ImageContents
from nodeagent.machine.docker.image_names import familiar_name
from nodeagent.machine.image_store import references
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService

#: A label of a service: its image's volumes and health check, so that no node is asked again.
VOLUMES_LABEL = "nodeagent.image-volumes"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}  # as nodes and as images name them


@frozen_dataclass
class Image:
    """The image of one service."""

    reference: str
    platforms: Sequence[JsonObject] = ()  # the Swarm uses only nodes that have one of them
    answer: RegistryAnswer | None = None  # None: its registry was not asked
    contents: ImageContents | None = None  # None: no node could be asked, or it does not matter
    lacking: Collection[str] = ()  # the nodes that neither have it nor can pull it
    #: By the nodes that had no space to pull or to examine it, the mount point of their full disk.
    full_disks: Mapping[str, str] = field(default_factory=dict)
    obstacle: str = ""  # why it cannot be deployed
    is_kept: bool = False  # it is used in place of the image that its tag has in the registry
    newer_digest: str = ""  # of a kept image's tag, if that is known and differs
    is_retagged: bool = False  # a node has given its tag to another image than the service runs

    @property
    def is_withdrawn(self) -> bool:
        """Whether it is kept, and its registry has the tag but no longer this digest."""
        return bool(self.newer_digest and self.answer and self.answer.is_refused)

    def runs_on(self, node: SwarmNode) -> bool:
        architectures = {platform.get("Architecture") for platform in self.platforms}
        return not architectures or not architectures.isdisjoint(["", architecture_of(node)])


@frozen_dataclass
class _DeclaredVolumes:
    digest: str
    paths: tuple[str, ...]
    health_check: JsonObject | None = None


def architecture_of(node: SwarmNode) -> str:
    """Return it as images name it; "" for a node that has not reported yet."""
    own = node.description.platform.architecture
    return _ARCHITECTURES.get(own, own)


def is_stored(service: SwarmService | None) -> bool:
    """Whether the cluster's own store has its image, and no registry."""
    return service is not None and bool(references.image_digest(service.template.image))


def normalized(image: str) -> str:
    """Return an image's name as Docker's client sends it: short, and with a tag or a digest."""
    image = familiar_name(image)
    return image if ":" in image.rpartition("/")[2] else f"{image}:latest"


def name_of(wanted: ServiceSpec) -> str:
    return normalized(wanted.service.template.image)


def tag_of(image: str) -> str:
    """Return an image's name with its tag, and without its digest."""
    return normalized(image.partition("@")[0])


def needs_lookup(wanted: ServiceSpec, present: SwarmService | None) -> bool:
    """Whether the registry's answer could change the service's image."""
    if is_stored(wanted.service):
        return False
    is_fixed = wanted.pull_policy == "missing" or "@" in wanted.service.template.image
    return not (is_fixed and present and has_same_name(wanted, present))


def choose(
    wanted: ServiceSpec, present: SwarmService | None, answer: RegistryAnswer | None
) -> Image:
    """Return the image to deploy. Without an answer from its registry, a running one is kept."""
    name = name_of(wanted)
    if is_stored(wanted.service):
        return Image(name, [platform.data for platform in wanted.service.template.platforms])
    used = answer if answer and needs_lookup(wanted, present) else RegistryAnswer()
    digest = used.digest
    reference = f"{name}@{digest}" if digest and "@" not in name else name
    if present and has_same_name(wanted, present):
        running = present.template
        if not digest or normalized(running.image) == reference:
            return Image(running.image, [platform.data for platform in running.platforms], answer)
    return Image(reference, platforms_in(used), answer)


def has_same_name(wanted: ServiceSpec, present: SwarmService) -> bool:
    running = present.template.image
    return name_of(wanted) in (normalized(running), tag_of(running))


def volumes_label(image: Image) -> str:
    """Return the value of VOLUMES_LABEL; "" for a tag, which may be given to another image."""
    digest = image.reference.partition("@")[2]
    if not digest or image.contents is None:
        return ""
    record = {"digest": digest, "paths": image.contents.volumes}
    return json.dumps(record | {"health_check": image.contents.health_check})


def declared_contents(service: SwarmService) -> ImageContents | None:
    """Return what a service's image declares; None unless its label is about that very image."""
    record = json_records.parse(_DeclaredVolumes, service.labels.get(VOLUMES_LABEL))
    if record is None or not service.template.image.endswith(f"@{record.digest}"):
        return None
    return ImageContents(record.paths, health_check=record.health_check)


def declared_volumes(service: SwarmService) -> tuple[str, ...] | None:
    contents = declared_contents(service)
    return contents.volumes if contents else None


def platforms_in(answer: RegistryAnswer) -> list[JsonObject]:
    """Return them as Docker's client does. Nodes report 32-bit ARM under other names than `arm`."""
    platforms: list[JsonObject] = []
    for each in (answer.found or {}).get("Platforms") or ():
        architecture = each.get("architecture", "")
        platform = {"Architecture": "" if architecture == "arm" else architecture, "OS": each["os"]}
        if architecture != "unknown" and platform not in platforms:
            platforms.append(platform)
    return platforms
