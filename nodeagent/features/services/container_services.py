"""What Consul is told of a container: a service for each port that it publishes.

Names, tags and checks can be given by the variables and labels that Registrator takes, so files
written for it work as they are: https://gliderlabs.github.io/registrator/latest/user/services/
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from nodeagent.features.services import health_checks
from nodeagent.features.services.health_checks import Settings
from nodeagent.machine.model import (
    CONTAINER_DIGEST,
    CONTAINER_ID_PREFIX,
    EVERYWHERE_ID_PREFIX,
    OWN_SERVICES,
    JsonObject,
)
from nodeagent.machine.published_containers import SETTING, Published, RunningContainer

# Of the check that a port is still open. That a container has ended is known without it, unless no
# agent runs here.
PORT_INTERVAL = "30s"
# Within this time Consul wants to hear of a check again that others make. It is told of every
# change, and an agent that is away says nothing about the container.
NEVER = "87600h"
# What clients can ask for: a label of DNS has 63 characters. Underscores and dots are for Consul's
# API, which has no way to a name with a slash at a wrong place.
NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}")
# What Consul takes for metadata. It takes any tag, and sends all of them to whoever lists services.
META_KEY = re.compile(r"(?!consul-)[A-Za-z0-9_-]{1,128}")
MAX_META = 60
MAX_TAGS = 60
LONGEST_BYTES = 512  # of a tag, and of a value of the metadata


@dataclass(frozen=True)
class PublishedService:
    """A service as Consul is to have it."""

    id: str
    place: str  # ip:port by which others reach it
    definition: JsonObject  # for Consul's API, without the checks that are judged here
    health: str  # passing | critical, by the container's HEALTHCHECK; "" if that does not count
    is_probed: bool  # one of its checks is that its port is open
    # Whether it should pass, as far as the Engine can tell. Of one with a check of its owner's,
    # nobody but Consul can.
    is_healthy: bool
    is_everywhere: bool = False  # the Swarm passes its port on, where it does: see everywhere.py

    @property
    def name(self) -> str:
        return str(self.definition["Name"])

    @property
    def digest(self) -> str:
        return str(self.definition["Meta"][CONTAINER_DIGEST])

    def registration(self, serial: int, *, is_open: bool) -> JsonObject:
        """Return what Consul is to be sent.

        A check that Consul knows by its id keeps the status that it had (consul agent/agent.go,
        `addServiceInternal`). So those whose status is told here get a new id by `serial`.
        """
        checks = []
        if self.health:
            checks.append({"Name": "HEALTHCHECK", "TTL": NEVER, "Status": self.health})
        if self.is_probed:
            status = "passing" if is_open else "critical"
            port = {"TCP": self.place, "Interval": PORT_INTERVAL, "Timeout": "5s"}
            checks.append({"Name": "port", **port, "Status": status})
        for check in checks:
            check["CheckID"] = f"{self.id}:{check['Name']}:{serial}"
        return {**self.definition, "Checks": [*self.definition["Checks"], *checks]}


@dataclass(frozen=True)
class Offer:
    """What a container offers to others."""

    services: tuple[PublishedService, ...]
    complaints: tuple[str, ...]  # a sentence for each setting that is not followed


@functools.lru_cache(maxsize=4096)  # each news of one container has all of them looked at
def offer_of(container: RunningContainer, node_address: str, access: str = "") -> Offer:
    """Return the services of a container.

    A port can be left out by the container's settings, and none gets a name of the cluster's own.
    `access` tells this node's token in Consul from others: with another one all is registered anew.
    """
    services = []
    complaints = []
    for port in container.ports:
        settings = _settings(container, port.inside)
        name = _name(container, port, settings)
        if settings.get("ignore") or name.lower() in OWN_SERVICES:  # Consul minds no capitals
            continue
        subject = f"port {port.inside} of {container.name} is"
        if not NAME.fullmatch(name):
            complaints.append(
                f"{subject} not in Consul: its name has to be of letters, digits and hyphens, at "
                f"most 63, and SERVICE_{port.inside}_NAME sets it"
            )
            continue
        place = f"{port.address or node_address}:{port.port}"
        check: JsonObject = {}
        try:
            check = health_checks.read(settings, place)
        except ValueError as error:
            complaints.append(f"{subject} in Consul without the check that it asks for: {error}")
        tags = _tags(settings)
        fitting_tags = [tag for tag in tags if _is_fitting(tag)][:MAX_TAGS]
        if fitting_tags != tags:
            complaints.append(
                f"{subject} in Consul without some of its tags: it can have {MAX_TAGS}, and each "
                f"{LONGEST_BYTES} bytes that can be printed"
            )
        services.append(_service(container, port, name, fitting_tags, place, check, access))
    return Offer(tuple(services), tuple(complaints))


def _settings(container: RunningContainer, port: int) -> dict[str, str]:
    """Return the settings for one port, by their names without SERVICE_ and in small letters.

    SERVICE_80_NAME is for port 80 alone and comes before SERVICE_NAME, and labels come before
    variables.
    """
    for_all: dict[str, str] = {}
    for_port: dict[str, str] = {}
    for key, value in (*container.variables, *container.labels):
        name, number = setting(key)
        if not number:
            for_all[name] = value
        elif int(number) == port:
            for_port[name] = value
    return {**for_all, **for_port, "is_named": "yes" if "name" in for_port else ""}


def setting(key: str) -> tuple[str, str]:
    """Return `name` and `80` for SERVICE_80_NAME."""
    name = key.removeprefix(SETTING).lower()
    number, _, name_for_port = name.partition("_")
    if re.fullmatch("[0-9]{1,5}", number) and name_for_port:
        return name_for_port, number
    return name, ""


def is_known(name: str) -> bool:
    """Whether a setting means something here, or did for Registrator."""
    return name in ("name", "tags", "id", "ignore") or name.startswith("check_")


def _name(container: RunningContainer, port: Published, settings: Settings) -> str:
    """Return the name by which clients ask for it: `web`, or `web-80` where there are more ports.

    Without a setting it is that of the Swarm's service, or the last part of the image's.
    """
    name = settings.get("name")
    if not name:
        image = container.image.rpartition("/")[2]
        default = container.service or re.split("[:@]", image)[0]
        name = re.sub("[^A-Za-z0-9-]", "-", default)  # what DNS takes
    if len(container.ports) > 1 and not settings["is_named"]:
        return f"{name}-{port.inside}"
    return name


def _tags(settings: Settings) -> list[str]:
    tags = re.split(r"(?<!\\),", settings.get("tags", ""))
    return [tag.replace("\\,", ",") for tag in tags if tag]


def _is_fitting(tag: str) -> bool:
    return tag.isprintable() and len(tag.encode()) <= LONGEST_BYTES


def _service(
    container: RunningContainer,
    port: Published,
    name: str,
    tags: list[str],
    place: str,
    check: JsonObject,
    access: str,
) -> PublishedService:
    """Return the service of one port; `check` is the one that its owner asked for, if any."""
    prefix = EVERYWHERE_ID_PREFIX if container.is_everywhere else CONTAINER_ID_PREFIX
    id_ = f"{prefix}{container.name}:{port.inside}"
    if port.protocol != "tcp":
        id_ += f":{port.protocol}"
        tags = [*tags, port.protocol]
    health = ""
    if container.health and not check:
        health = "passing" if container.health == "healthy" else "critical"
    definition: JsonObject = {
        "ID": id_,
        "Name": name,
        "Address": place.partition(":")[0],
        "Port": port.port,
        "Tags": tags,
        "Meta": _meta(container, port.inside),
        "Checks": [check] if check else [],
    }
    text = json.dumps([definition, health, access], sort_keys=True)
    definition["Meta"][CONTAINER_DIGEST] = hashlib.sha256(text.encode()).hexdigest()[:16]
    return PublishedService(
        id=id_,
        place=place,
        definition=definition,
        health=health,
        is_probed=port.protocol == "tcp" and not check,
        is_healthy=health != "critical" and not check,
        is_everywhere=container.is_everywhere,
    )


def _meta(container: RunningContainer, port: int) -> dict[str, str]:
    """Return what the container is, and what its labels say beyond the settings known here.

    Variables may hold secrets, under names such as SERVICE_PASSWORD, and everybody who reaches
    Consul can read this.
    """
    meta = {
        "container": "" if container.is_everywhere else container.name,
        "image": container.image.partition("@")[0],
        "swarm_service": container.service,
        "swarm_slot": container.slot,
    }
    for name, value in _other_labels(container.labels, port):
        if META_KEY.fullmatch(name) and len(meta) < MAX_META:
            meta.setdefault(name, value)
    return {name: _cut(value) for name, value in meta.items() if value}


def _cut(value: str) -> str:
    """Return as much of a text as Consul takes, without half a character at its end."""
    return value.encode(errors="ignore")[:LONGEST_BYTES].decode(errors="ignore")


def _other_labels(labels: Iterable[tuple[str, str]], port: int) -> Iterator[tuple[str, str]]:
    for key, value in labels:
        name, number = setting(key)
        if not is_known(name) and number in ("", str(port)):
            yield name, value
