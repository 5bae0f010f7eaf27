"""The requests to a machine's Engine and Consul that many commands share.

It runs there: see machine/ssh/calls.py.
"""

from __future__ import annotations

import json
import re
import time
import urllib.parse
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject
from nodeagent.machine.docker.engine_requests import (
    ask_engine,
    ask_running_engine,
    is_engine_running,
)
from nodeagent.machine.docker.socket_owner import OtherEngineError, refuse_other_engine
from nodeagent.machine.ssh.remote_programs import read_text, start_program
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from nodeagent.shared.records.release_records import RELEASES_PATH
from nodeagent.shared.volumes.sharing import possible_sharers

_PING_TIMEOUT_S = 5
_TASK_ID = re.compile(r"[a-z0-9]{12,25}")  # or its beginning, as `docker service ps` shows it


@frozen_dataclass
class ServerView:
    """One server's view of the cluster. A part is empty if its daemon is down or has no leader."""

    nodes: tuple[JsonObject, ...] = ()
    services: tuple[JsonObject, ...] = ()
    #: In place of its `Spec`, a task has the index of its `Template`; neither if it was shut down.
    tasks: tuple[JsonObject, ...] = ()
    templates: tuple[JsonObject, ...] = ()
    releases: tuple[JsonObject, ...] = ()  # the stored ones; only from `swarm_with_releases`
    now: float = 0.0  # by the server's clock
    is_classic: bool = False
    other_engine: str = ""  # the error, if a second Engine has taken Docker's socket
    peers: str = ""  # the output of `consul operator raft list-peers`
    members: str = ""  # of `consul members`


@frozen_dataclass
class ConsulAnswer:
    status: int = 0  # of HTTP; 0 without a leader
    body: str = ""


@frozen_dataclass
class Storage:
    mounts: str = ""  # the mount table
    volumes: tuple[JsonObject, ...] = ()
    containers: tuple[JsonObject, ...] = ()


def swarm_listing(about: Sequence[str] = ()) -> ServerView:
    """List the Swarm without asking Consul. With names, it has only the `_tasks_about` them."""
    nodes = ask_running_engine("/nodes")
    if nodes is None:
        is_classic = read_text(paths.SWARM_MODE).strip() == "classic"
        return ServerView(is_classic=is_classic, other_engine=_other_engine())
    services = ask_engine("/services")
    tasks = (
        _tasks_about(about, list(map(SwarmService, services))) if about else ask_engine("/tasks")
    )
    numbers: dict[str, int] = {}  # of the templates, by their JSON
    templates: list[Any] = []
    for task in tasks:
        task.pop("NetworksAttachments", None)
        template = task.pop("Spec", None)
        if task["Status"]["State"] != "shutdown":
            task["Template"] = numbers.setdefault(json.dumps(template), len(numbers))
            if len(numbers) > len(templates):
                templates.append(template)
    listed = tuple(nodes), tuple(services), tuple(tasks), tuple(templates)
    return ServerView(*listed, now=time.time())


def swarm_with_releases(about: Sequence[str] = ()) -> ServerView:
    view = swarm_listing(about)
    return replace(view, releases=tuple(ask_engine(RELEASES_PATH))) if view.services else view


def cluster_state() -> ServerView:
    """List the Swarm, and Consul's members and voters."""
    peers = start_program(paths.LAUNCHER, "consul", "operator", "raft", "list-peers")
    members = start_program(paths.LAUNCHER, "consul", "members")
    return replace(swarm_listing(), peers=peers.communicate()[0], members=members.communicate()[0])


def ask_consul(path: str, body: str) -> ConsulAnswer:
    """Send a PUT to this server's Consul."""
    from http.client import HTTPConnection  # slow to load

    token = json_text.parse(read_text(paths.CONSUL_TOKENS) or "{}").get("token", "")
    connection = HTTPConnection("127.0.0.1", port_numbers.CONSUL_HTTP_PORT, timeout=20)
    try:
        connection.request("GET", "/v1/status/leader")
    except ConnectionRefusedError:
        return ConsulAnswer()
    if b":" not in connection.getresponse().read():  # an address and a port, or else ""
        return ConsulAnswer()
    connection.request("PUT", f"/v1/{path}", body.encode(), {"X-Consul-Token": token})
    response = connection.getresponse()
    return ConsulAnswer(response.status, response.read().decode("utf-8", "replace"))


def storage() -> Storage:
    volumes, containers = ask_engine("/volumes")["Volumes"], ask_engine("/containers/json?all=1")
    return Storage(read_text(paths.MOUNT_TABLE), tuple(volumes or ()), tuple(containers))


def _other_engine() -> str:
    """Return the error for a second Engine at Docker's socket; "" if there is none."""
    try:
        if is_engine_running():
            refuse_other_engine(paths.ENGINE_SOCKET, _PING_TIMEOUT_S)
    except OSError as error:
        return str(error) if isinstance(error, OtherEngineError) else ""
    return ""


def _tasks_about(names: Sequence[str], services: Sequence[SwarmService]) -> list[JsonObject]:
    """Return the tasks of all that these names of stacks, services or tasks can mean.

    That includes the tasks of a stack's removed services, and of the services that may share data
    with a named service.
    """
    ids = {each.id for each in services if any(_may_mean(name, each) for name in names)}
    tasks = {}
    for name in names:
        # A stack without services may still have tasks, even if another service has its name.
        tasks.update(_list_tasks(label=[f"{STACK_LABEL}={name}"]))
        if _TASK_ID.fullmatch(name):
            ids.update(task["ServiceID"] for task in _list_tasks(id=[name]).values())
    others = [each.id for each in possible_sharers(ids, services) if each.stack not in names]
    try:
        tasks.update(_list_tasks(service=others) if others else {})
    except OSError:  # one of them has just been removed
        tasks = _list_tasks()
    return list(tasks.values())


def _list_tasks(**filters: list[str]) -> dict[str, JsonObject]:
    tasks = ask_engine(f"/tasks?filters={urllib.parse.quote(json.dumps(filters))}")
    return {task["ID"]: task for task in tasks}


def _may_mean(name: str, service: SwarmService) -> bool:
    short_name = name.partition(".")[0]
    return name == service.stack or service.name in (short_name, f"{service.stack}_{short_name}")
