"""Chooses the digest with which a service's image is deployed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.laptop.deploy.specs import ServiceSpec
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService

_DEFAULT_REGISTRY = "docker.io"


@frozen_dataclass
class Image:
    reference: str
    platforms: Sequence[JsonObject] = ()  # the Swarm uses only nodes that have one of them


def registry_of(image: str) -> str:
    first, slash, _ = image.partition("/")
    is_host = "." in first or ":" in first or first == "localhost" or first != first.lower()
    return first.removeprefix("index.") if slash and is_host else _DEFAULT_REGISTRY


def normalized(image: str) -> str:
    """Return an image's name as Docker's client sends it: short, and with a tag or a digest."""
    if registry_of(image) == _DEFAULT_REGISTRY:
        image = image.removeprefix("index.docker.io/").removeprefix("docker.io/")
        if image.count("/") == 1:
            image = image.removeprefix("library/")
    return image if ":" in image.rpartition("/")[2] else f"{image}:latest"


def needs_lookup(wanted: ServiceSpec, present: SwarmService | None) -> bool:
    """Whether the registry's answer could change the service."""
    is_fixed = wanted.keeps_digest or "@" in wanted.service.template.image
    return not (is_fixed and present and _has_same_name(wanted, present))


def choose(
    wanted: ServiceSpec, present: SwarmService | None, answers: Mapping[str, JsonObject]
) -> Image:
    """Return the image to deploy. Without an answer from its registry, a running one is kept."""
    name = normalized(wanted.service.template.image)
    answer = answers.get(name, {}) if needs_lookup(wanted, present) else {}
    digest = nested_object(answer, "Descriptor").get("digest")
    reference = f"{name}@{digest}" if digest and "@" not in name else name
    if present and _has_same_name(wanted, present):
        running = present.template
        if not digest or normalized(running.image) == reference:
            return Image(running.image, [platform.data for platform in running.platforms])
    return Image(reference, _platforms(answer))


def _has_same_name(wanted: ServiceSpec, present: SwarmService) -> bool:
    name, running = normalized(wanted.service.template.image), present.template.image
    return name in (normalized(running), normalized(running.partition("@")[0]))


def _platforms(answer: JsonObject) -> list[JsonObject]:
    """Return them as Docker's client does. Nodes report 32-bit ARM under other names than `arm`."""
    platforms: list[JsonObject] = []
    for each in answer.get("Platforms") or ():
        architecture = each.get("architecture", "")
        platform = {"Architecture": "" if architecture == "arm" else architecture, "OS": each["os"]}
        if architecture != "unknown" and platform not in platforms:
            platforms.append(platform)
    return platforms
