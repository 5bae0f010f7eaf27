"""Finds the running containers that publish ports, by reading the Engine's container files.

dockerd rewrites a container's file whenever its state changes (moby container/container.go,
`toDisk`). Reading these files puts no load on it, and works while it is down. An open event stream
would delay its restart by five seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from threading import Event
from typing import Protocol

from nodeagent.core import json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService

CONFIG_FILE = "config.v2.json"  # in <data-root>/containers/<id>/
_WILDCARD_ADDRESSES = ("", "0.0.0.0")  # how the Engine writes "all addresses of this machine"
SETTING_PREFIX = "SERVICE_"  # of the names of settings; other variables may be secrets
_SWARM_PREFIX = "com.docker.swarm."  # of the labels that the Swarm sets


@frozen_dataclass
class PublishedPort:
    """A port of a container, and the address and port of this machine that it is published on."""

    container_port: int
    protocol: str  # tcp | udp | sctp
    address: str  # of this machine; "" for all that it has
    port: int


@frozen_dataclass(kw_only=True)
class RunningContainer:
    """What is needed to register a container, or a Swarm service, in Consul."""

    id: str
    name: str
    image: str  # as it was specified, such as `nginx:1.27`
    pid: int
    ports: tuple[PublishedPort, ...]
    variables: tuple[tuple[str, str], ...] = ()  # the environment variables that may be settings
    labels: tuple[tuple[str, str], ...] = ()  # the labels that may be settings
    health: str = ""  # starting | healthy | unhealthy; "" without a HEALTHCHECK
    service: str = ""  # the Swarm service of which it is a task
    slot: str = ""  # its task's slot, or the node's id if the service is global
    is_ingress: bool = False  # not a container, but a service with ports on the routing mesh


ContainersCallback = Callable[[tuple[RunningContainer, ...]], object]


class Containers(Protocol):
    """The running containers of the user's Engine that publish ports."""

    def watch(self, on_change: ContainersCallback, stop: Event) -> None:
        """Pass all containers to `on_change` now, and whenever any starts, changes or stops."""

    def watch_swarm(self, wake: Callable[[], None], stop: Event) -> None:
        """On a manager, call `wake` whenever the Swarm's state has changed.

        It may also be called when nothing has changed.
        """


def parse_container(text: str) -> RunningContainer | None:
    """Parse a container's file; None if it is not running, is stopping, or publishes no port.

    Raises ValueError, KeyError, TypeError or AttributeError if the text is not such a file.
    """
    file: JsonObject = json_text.parse(text)
    state = file["State"]
    config = file["Config"]
    labels = config.get("Labels") or {}
    is_task = f"{_SWARM_PREFIX}task.id" in labels
    # A backup pauses tasks for a moment. Their clients should wait, as with the Swarm's DNS.
    if not state["Running"] or state.get("Restarting") or (state.get("Paused") and not is_task):
        return None
    # The Engine sets this flag before it sends the stop signal, but also for a mere SIGHUP. That is
    # a way to make a program reload, but nobody sends it to a Swarm task.
    if is_task and file.get("HasBeenManuallyStopped"):
        return None
    ports = tuple(_published_ports(file))
    if not ports:
        return None
    health = json_text.nested_object(state, "Health").get("Status", "")
    return RunningContainer(
        id=file["ID"],
        name=file["Name"].lstrip("/"),
        image=config["Image"],
        pid=state["Pid"],
        ports=ports,
        variables=_settings_in_environment(config.get("Env") or ()),
        labels=_filter_settings(labels),
        health="" if health == "none" else health,
        service=labels.get(f"{_SWARM_PREFIX}service.name", ""),
        slot=_task_slot(labels),
    )


def _published_ports(file: JsonObject) -> Iterator[PublishedPort]:
    """Yield a container's ports, each with the first address at which other machines reach it.

    A container on the host network has no port mappings. Its ports are those that its image or `-p`
    exposes.
    """
    network = json_text.nested_object(file, "NetworkSettings")
    if "host" in (network.get("Networks") or {}):
        for name in sorted(file["Config"].get("ExposedPorts") or {}):
            container_port, _, protocol = name.partition("/")
            yield PublishedPort(int(container_port), protocol, "", int(container_port))
    for name, bindings in sorted((network.get("Ports") or {}).items()):
        container_port, _, protocol = name.partition("/")
        for binding in bindings or ():
            address = binding.get("HostIp", "")
            if address.startswith("127.") or ":" in address:
                continue  # loopback, or IPv6, which has a binding of its own
            host_address = "" if address in _WILDCARD_ADDRESSES else address
            yield PublishedPort(
                int(container_port), protocol, host_address, int(binding["HostPort"])
            )
            break


def ingress_service(service: SwarmService) -> RunningContainer | None:
    """Return a service as it is registered; None if it publishes no port on the routing mesh.

    Ports in host mode (`mode=host`) are found in the container files of the tasks' nodes.
    """
    ports = [
        PublishedPort(port.target, port.protocol, "", port.published)
        for port in service.allocated_ports
        if port.mode == "ingress" and port.published
    ]
    if not ports:
        return None
    return RunningContainer(
        id=service.id,
        name=service.name,
        image=service.template.image,
        pid=0,
        ports=tuple(sorted(ports, key=lambda port: (port.container_port, port.protocol))),
        variables=_settings_in_environment(service.template.environment),
        labels=_filter_settings(service.template.labels | service.labels),
        service=service.name,
        is_ingress=True,
    )


def _settings_in_environment(environment: Iterable[str]) -> tuple[tuple[str, str], ...]:
    pairs = [variable.partition("=") for variable in environment]
    return _filter_settings({name: value for name, _, value in pairs})


def _filter_settings(values: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the sorted pairs of name and value whose names have the prefix of settings."""
    return tuple(sorted(pair for pair in values.items() if pair[0].startswith(SETTING_PREFIX)))


def _task_slot(labels: Mapping[str, str]) -> str:
    """Return a task's slot: 2 for the task `web.2.x4k1…`."""
    task = labels.get(f"{_SWARM_PREFIX}task.name", "")
    service = labels.get(f"{_SWARM_PREFIX}service.name", "")
    slot, _, _ = task.removeprefix(f"{service}.").partition(".")
    return slot


def containers_directories(data_root: Path) -> Sequence[Path]:
    """Return the directories that have a subdirectory for each container.

    With `userns-remap` the Engine keeps its data below a directory named UID.GID.
    """
    possible = [data_root / "containers", *data_root.glob("[0-9]*.[0-9]*/containers")]
    return [path for path in possible if path.is_dir()]
