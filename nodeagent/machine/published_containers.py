"""The running containers that publish ports, by the files that the Engine keeps of them.

dockerd writes a container's file anew whenever its state has changed (moby container/container.go,
`toDisk`). To read these files costs it nothing, and works while it is down. An open stream of its
events would hold up its restart by five seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from threading import Event
from typing import Protocol

from nodeagent.machine import json_text
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject

FILE = "config.v2.json"  # in a directory for each container, below `containers` in the data-root
EVERYWHERE = ("", "0.0.0.0")  # how the Engine writes all addresses of this machine
SETTING = "SERVICE_"  # what the names of settings begin with; the other variables may be secrets
_SWARM = "com.docker.swarm."  # what the Swarm's labels begin with


@dataclass(frozen=True)
class Published:
    """A port of a container, and where this machine passes it on."""

    inside: int
    protocol: str  # tcp | udp | sctp
    address: str  # of this machine; "" for all that it has
    port: int


@dataclass(frozen=True, kw_only=True)
class RunningContainer:
    """What others have to know of a container in order to use it."""

    id: str
    name: str
    image: str  # as it was asked for, such as `nginx:1.27`
    pid: int
    ports: tuple[Published, ...]
    variables: tuple[tuple[str, str], ...] = ()  # those that may be settings, by their names
    labels: tuple[tuple[str, str], ...] = ()  # those among them, too
    health: str = ""  # starting | healthy | unhealthy; "" without a HEALTHCHECK
    service: str = ""  # the Swarm's, whose task it is
    slot: str = ""  # its number among the service's tasks, or the node's id of a global one
    is_everywhere: bool = False  # no container, but a service whose ports the Swarm passes on


Tell = Callable[[tuple[RunningContainer, ...]], object]


class Containers(Protocol):
    """The running containers of the user's Engine that publish ports."""

    def watch(self, tell: Tell, stop: Event) -> None:
        """Tell of all of them now, and again whenever one of them has started, changed or ended."""

    def watch_swarm(self, wake: Callable[[], None], stop: Event) -> None:
        """Call `wake` whenever the Swarm's managers have noted something, if this is one of them.

        It is called now and then without a cause, too.
        """


def read(text: str) -> RunningContainer | None:
    """Read a container's file; None if it does not run, is being stopped, or publishes nothing.

    Raises ValueError, KeyError, TypeError or AttributeError for what is no such file.
    """
    file: JsonObject = json_text.parse(text)
    state = file["State"]
    config = file["Config"]
    labels = config.get("Labels") or {}
    if not state["Running"] or state.get("Paused") or state.get("Restarting"):
        return None
    # The Engine notes that before it sends the signal, but also for a mere SIGHUP of somebody's.
    # That is a way to have a program reload, and nobody sends it to a task of the Swarm.
    is_task = f"{_SWARM}task.id" in labels
    if is_task and file.get("HasBeenManuallyStopped"):
        return None
    ports = tuple(_published(file))
    if not ports:
        return None
    health = section(state, "Health").get("Status", "")
    return RunningContainer(
        id=file["ID"],
        name=file["Name"].lstrip("/"),
        image=config["Image"],
        pid=state["Pid"],
        ports=ports,
        variables=_variables(config),
        labels=_settings(labels),
        health="" if health == "none" else health,
        service=labels.get(f"{_SWARM}service.name", ""),
        slot=_slot(labels),
    )


def _published(file: JsonObject) -> Iterator[Published]:
    """Yield a container's ports, each with the first address by which others reach it.

    On the machine's own network nothing is passed on. There a container has the ports that its
    image or `-p` names.
    """
    network = section(file, "NetworkSettings")
    if "host" in (network.get("Networks") or {}):
        for name in sorted(file["Config"].get("ExposedPorts") or {}):
            inside, _, protocol = name.partition("/")
            yield Published(int(inside), protocol, "", int(inside))
    for name, bindings in sorted((network.get("Ports") or {}).items()):
        inside, _, protocol = name.partition("/")
        for binding in bindings or ():
            address = binding.get("HostIp", "")
            if address.startswith("127.") or ":" in address:
                continue  # for this machine alone, or of IPv6, which has a binding of its own
            outside_address = "" if address in EVERYWHERE else address
            yield Published(int(inside), protocol, outside_address, int(binding["HostPort"]))
            break


def read_service(entry: JsonObject) -> RunningContainer | None:
    """Read an entry of `GET /services`; None if the Swarm passes on none of its ports.

    A port of its tasks' own nodes (`mode=host`) is among the files of these nodes.
    """
    spec = entry["Spec"]
    container = section(spec, "TaskTemplate", "ContainerSpec")
    ports = [
        Published(port["TargetPort"], port["Protocol"], "", port["PublishedPort"])
        for port in section(entry, "Endpoint").get("Ports") or ()
        if port["PublishMode"] == "ingress" and port.get("PublishedPort")
    ]
    if not ports:
        return None
    labels = {**(container.get("Labels") or {}), **(spec.get("Labels") or {})}
    return RunningContainer(
        id=entry["ID"],
        name=spec["Name"],
        image=container.get("Image", ""),
        pid=0,
        ports=tuple(sorted(ports, key=lambda port: (port.inside, port.protocol))),
        variables=_variables(container),
        labels=_settings(labels),
        service=spec["Name"],
        is_everywhere=True,
    )


def _variables(config: JsonObject) -> tuple[tuple[str, str], ...]:
    pairs = [variable.partition("=") for variable in config.get("Env") or ()]
    return _settings({name: value for name, _, value in pairs})


def _settings(values: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    return tuple(sorted(pair for pair in values.items() if pair[0].startswith(SETTING)))


def _slot(labels: Mapping[str, str]) -> str:
    """Return 2 for the task `web.2.x4k1…`."""
    task = labels.get(f"{_SWARM}task.name", "")
    service = labels.get(f"{_SWARM}service.name", "")
    slot, _, _ = task.removeprefix(f"{service}.").partition(".")
    return slot
