"""Reads the name, the tags and the metadata of a Consul service from a container's settings.

Names, tags and checks can be set by the environment variables and labels that Registrator accepts,
so files written for it work unchanged:
https://gliderlabs.github.io/registrator/latest/user/services/
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from nodeagent.agent.features.services import container_health_checks
from nodeagent.agent.features.services.container_health_checks import (
    Settings,
)
from nodeagent.core.redaction import redact
from nodeagent.machine.docker.containers import SETTING_PREFIX, PublishedPort, RunningContainer

MAX_NAME_LENGTH = 63  # that of a DNS label
# A valid service name. Underscores and dots are allowed for clients of Consul's API, which cannot
# address a name with a misplaced slash.
NAME = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.-]{{0,{MAX_NAME_LENGTH - 1}}}")
# Consul's limits on metadata. It accepts any tag, and sends all tags to every client that lists
# services.
META_KEY = re.compile(r"(?!consul-)[A-Za-z0-9_-]{1,128}")
MAX_META = 60
MAX_TAGS = 60
MAX_VALUE_BYTES = 512  # of a tag, and of a value of the metadata


def port_settings(container: RunningContainer, port: int) -> dict[str, str]:
    """Return the settings for one port, by their lower-case names without SERVICE_.

    SERVICE_80_NAME applies to port 80 only, and overrides SERVICE_NAME. Labels override environment
    variables.
    """
    for_all: dict[str, str] = {}
    for_port: dict[str, str] = {}
    for key, value in (*container.variables, *container.labels):
        name, number = parse_setting_key(key)
        if not number:
            for_all[name] = value
        elif int(number) == port:
            for_port[name] = value
    return {**for_all, **for_port, "is_named": "yes" if "name" in for_port else ""}


def parse_setting_key(key: str) -> tuple[str, str]:
    """Return `name` and `80` for SERVICE_80_NAME."""
    name = key.removeprefix(SETTING_PREFIX).lower()
    number, _, name_for_port = name.partition("_")
    if re.fullmatch("[0-9]{1,5}", number) and name_for_port:
        return name_for_port, number
    return name, ""


def is_known_setting(name: str) -> bool:
    """Whether a setting has a meaning here, or had one for Registrator."""
    return name in ("name", "tags", "id", "ignore") or name.startswith("check_")


def is_for_catalogue(key: str, value: str, *, is_label: bool) -> bool:
    """Whether a `SERVICE_` variable or label goes into a registration, which all nodes read."""
    name, _ = parse_setting_key(key)
    if is_known_setting(name):
        return name in ("name", "tags", "ignore", *container_health_checks.SETTINGS)
    pair = f"{name}={value}"
    return is_label and redact(pair) == pair


def service_name(container: RunningContainer, port: PublishedPort, settings: Settings) -> str:
    """Return the service's name: `web`, or `web-80` if the container has several ports.

    Without a setting it is the name of the Swarm service, or the last part of the image's name.
    """
    name = settings.get("name")
    if not name:
        image = container.image.rpartition("/")[2]
        default = container.service or re.split("[:@]", image)[0]
        name = re.sub("[^A-Za-z0-9-]", "-", default)  # what DNS allows
    if len(container.ports) > 1 and not settings["is_named"]:
        return f"{name}-{port.container_port}"
    return name


def requested_tags(settings: Settings) -> list[str]:
    tags = re.split(r"(?<!\\),", settings.get("tags", ""))
    return [tag.replace("\\,", ",") for tag in tags if tag]


def is_valid_tag(tag: str) -> bool:
    return tag.isprintable() and len(tag.encode()) <= MAX_VALUE_BYTES


def service_meta(container: RunningContainer, port: int) -> dict[str, str]:
    """Return the service's metadata: what the container is, and its other SERVICE_ labels.

    Environment variables are left out. They may hold secrets, under names such as SERVICE_PASSWORD,
    and everybody who reaches Consul can read the metadata.
    """
    meta = {
        "container": "" if container.is_ingress else container.name,
        "image": container.image.partition("@")[0],
        "swarm_service": container.service,
        "swarm_slot": container.slot,
    }
    for name, value in _metadata_labels(container.labels, port):
        if META_KEY.fullmatch(name) and len(meta) < MAX_META:
            meta.setdefault(name, value)
    return {name: _truncate(value) for name, value in meta.items() if value}


def _truncate(value: str) -> str:
    """Return as much of a text as Consul accepts, without splitting a character."""
    return value.encode(errors="ignore")[:MAX_VALUE_BYTES].decode(errors="ignore")


def _metadata_labels(labels: Iterable[tuple[str, str]], port: int) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each label for this port that is not a known setting."""
    for key, value in labels:
        name, number = parse_setting_key(key)
        is_metadata = not is_known_setting(name) and is_for_catalogue(key, value, is_label=True)
        if is_metadata and number in ("", str(port)):
            yield name, value
