"""Lists the Swarm on a manager.

It runs there: see machine/ssh/calls.py.
"""

import json
import re
import sys
import time
import urllib.parse
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.engine_requests import (
    ask_engine,
    ask_running_engine,
    is_engine_running,
)
from nodeagent.machine.docker.socket_owner import OtherEngineError, refuse_other_engine
from nodeagent.machine.ssh.remote_programs import read_text, start_program

_PING_TIMEOUT_S = 5
_STACK_LABEL = "com.docker.stack.namespace"
_TASK_ID = re.compile(r"[a-z0-9]{12,25}")  # or its beginning, as `docker service ps` shows it


def swarm_listing() -> "dict[str, Any]":
    """Return the fields of `SwarmReport`. The script's arguments are those of `_tasks_about`."""
    nodes = ask_running_engine("/nodes")
    if nodes is None:
        is_classic = read_text(paths.SWARM_MODE).strip() == "classic"
        return {"is_classic": is_classic, "other_engine": _other_engine()}
    services = ask_engine("/services")
    names = sys.argv[1:]
    tasks = _tasks_about(names, services) if names else ask_engine("/tasks")
    numbers: dict[str, int] = {}  # of the templates, by their JSON
    templates: list[Any] = []
    for task in tasks:
        task.pop("NetworksAttachments", None)
        template = task.pop("Spec", None)
        if task["Status"]["State"] != "shutdown":
            task["Template"] = numbers.setdefault(json.dumps(template), len(numbers))
            if len(numbers) > len(templates):
                templates.append(template)
    listed = {"nodes": nodes, "services": services, "tasks": tasks, "templates": templates}
    return {**listed, "now": time.time()}


def cluster_state() -> "dict[str, Any]":
    """On a server, return Consul's members and voters, and the Swarm's objects, if it has them."""
    peers = start_program(paths.LAUNCHER, "consul", "operator", "raft", "list-peers")
    members = start_program(paths.LAUNCHER, "consul", "members")
    swarm = swarm_listing()
    return {"peers": peers.communicate()[0], "members": members.communicate()[0], **swarm}


def _other_engine() -> str:
    """Return the error for a second Engine at Docker's socket; "" if there is none."""
    try:
        if is_engine_running():
            refuse_other_engine(paths.ENGINE_SOCKET, _PING_TIMEOUT_S)
    except OSError as error:
        return str(error) if isinstance(error, OtherEngineError) else ""
    return ""


def _tasks_about(names: "list[str]", services: "list[Any]") -> "list[Any]":
    """Return the tasks of all that these names of stacks, services or tasks can mean.

    That includes the tasks of a stack's removed services, and of the services that may share data
    with a named service.
    """
    named = [each for each in services if any(_may_mean(name, each) for name in names)]
    tasks = {}
    for name in names:
        # A stack without services may still have tasks, even if another service has its name.
        tasks.update(_list_tasks(label=[f"{_STACK_LABEL}={name}"]))
        if _TASK_ID.fullmatch(name):
            ids = {task["ServiceID"] for task in _list_tasks(id=[name]).values()}
            named += [each for each in services if each["ID"] in ids]
    others = [each["ID"] for each in _sharing(named, services) if _stack_of(each) not in names]
    try:
        tasks.update(_list_tasks(service=others) if others else {})
    except OSError:  # one of them has just been removed
        tasks = _list_tasks()
    return list(tasks.values())


def _list_tasks(**filters: "list[str]") -> "dict[str, Any]":
    tasks = ask_engine(f"/tasks?filters={urllib.parse.quote(json.dumps(filters))}")
    return {task["ID"]: task for task in tasks}


def _stack_of(service: Any) -> Any:
    return (service["Spec"].get("Labels") or {}).get(_STACK_LABEL)


def _may_mean(name: str, service: Any) -> bool:
    stack, short_name = _stack_of(service), name.partition(".")[0]
    return name == stack or service["Spec"]["Name"] in (short_name, f"{stack}_{short_name}")


def _sharing(named: "list[Any]", services: "list[Any]") -> "list[Any]":
    """Return these services, and all that may share data with them, directly or through others."""
    users: dict[str, list[Any]] = {}
    for service in services:
        for key in _data_keys(service):
            users.setdefault(key, []).append(service)
    found, pending = {}, list(named)
    while pending:
        service = pending.pop()
        if service["ID"] not in found:
            found[service["ID"]] = service
            for key in _data_keys(service):
                pending += users.pop(key, [])
    return list(found.values())


def _data_keys(service: Any) -> "set[str]":
    """Return the names of a service's volumes, and "/" if it mounts any path of a node.

    This only limits which tasks are listed, so it errs on the side of more. What is data is decided
    on the user's computer.
    """
    keys = set()
    container = service["Spec"]["TaskTemplate"].get("ContainerSpec") or {}
    for mount in container.get("Mounts") or ():
        source = mount.get("Source", "")
        driver = (mount.get("VolumeOptions") or {}).get("DriverConfig") or {}
        keys.add(source)
        if source.startswith("/") or driver.get("Options"):
            keys.add("/")
    return keys - {""}
