"""Collects the facts that `adopt` needs about a machine in a running Swarm, and undoes an adoption.

It runs there: see machine/ssh/calls.py.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from functools import cached_property
from ipaddress import IPv4Interface
from typing import Any

from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.engine_requests import ask_engine_or_none, has_autolock
from nodeagent.machine.docker.responses import parse_swarm_node
from nodeagent.machine.image_store.references import stored_digests
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.model import JsonObject
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_programs import (
    SUCCESS,
    has_ufw,
    list_interfaces,
    listening_ports,
    read_text,
    run_nodeagent,
)
from nodeagent.machine.swarm.nodes import SwarmNode


@frozen_dataclass
class SwarmMachineFacts:
    """What a machine reports about itself and its Swarm."""

    name: str  # its host name, in the form that names a node
    processor: str
    python: tuple[int, ...]
    addresses: Mapping[str, str]  # each with its network
    ports: tuple[int, ...]  # on which something listens
    has_ufw: bool
    is_node: bool  # of this cluster, since CheckedShell reaches none of another
    is_half_installed: bool
    is_adopted: bool
    engine: str  # its version; "" if no Engine answers
    is_snap: bool
    daemon_json: str
    containers: int
    state: str  # in its Swarm: active | locked | inactive | …
    node_id: str
    # The rest only on a manager:
    swarm_id: str
    has_autolock: bool
    services: int
    node_entries: tuple[JsonObject, ...]  # of `GET /nodes`; none without a leader
    services_in_store: tuple[str, ...] = ()  # that need the cluster's images or directories

    @cached_property
    def nodes(self) -> tuple[SwarmNode, ...]:
        return tuple(map(parse_swarm_node, self.node_entries))

    @property
    def is_installed(self) -> bool:
        return self.is_node and not self.is_half_installed


def swarm_member() -> SwarmMachineFacts:
    info = ask_engine_or_none("/info") or {}
    swarm = info.get("Swarm") or {}
    nodes: list[Any] = []
    services: list[Any] = []
    if swarm.get("ControlAvailable") and not swarm.get("Error"):  # a manager that has a leader
        nodes = ask_engine_or_none("/nodes") or []
        services = ask_engine_or_none("/services") or []
    interfaces = [IPv4Interface(address) for _, address in list_interfaces()]
    return SwarmMachineFacts(
        name=os.uname().nodename,
        processor=os.uname().machine,
        python=sys.version_info[:2],
        addresses={str(each.ip): str(each.network) for each in interfaces},
        ports=tuple(listening_ports()),
        has_ufw=has_ufw(),
        is_node=bool(read_text(paths.SPEC)),
        is_half_installed=os.path.exists(paths.CLOUD_INIT_SCRIPT),
        is_adopted=os.path.exists(paths.ADOPTED),
        engine=info.get("ServerVersion", ""),
        is_snap="/snap/" in info.get("DockerRootDir", ""),
        daemon_json=read_text(paths.DAEMON_JSON),
        containers=info.get("ContainersRunning", 0),
        state=swarm.get("LocalNodeState", ""),
        node_id=swarm.get("NodeID", ""),
        swarm_id=(swarm.get("Cluster") or {}).get("ID", ""),
        has_autolock=has_autolock(info),
        services=len(services),
        node_entries=tuple(map(_without_details, nodes)),
        services_in_store=tuple(
            it["Spec"]["Name"] for it in services if stored_digests(it["Spec"])
        ),
    )


def _without_details(node: JsonObject) -> JsonObject:
    """Leave out the node's plug-ins and certificates, which are most of its entry."""
    hostname = (node.get("Description") or {}).get("Hostname")
    kept = {key: node.get(key) for key in ("ID", "Spec", "Status", "ManagerStatus")}
    return {**kept, "Description": {"Hostname": hostname}}


def apply_options() -> RemoteResult:
    return run_nodeagent(("adopt", "--options"))


def restore_options() -> RemoteResult:
    return run_nodeagent(("adopt", "--as-found")) if paths.IDENTITY.exists() else SUCCESS


def undo_installation() -> RemoteResult:
    if os.access(paths.LAUNCHER, os.X_OK):
        return run_nodeagent(("reset", "--drop-secrets", "--yes"))
    # An interrupted installation may have left only the staged files, and no launcher.
    files = LocalFiles()
    for path in (paths.CLOUD_INIT_SCRIPT, paths.PROGRAM, paths.ADOPTED):
        files.remove_tree(path)
    files.remove_if_empty(paths.STATE)
    return SUCCESS


def remove_upload() -> None:
    """All machines get the program's file before the first one is adopted."""
    files = LocalFiles()
    if files.names(paths.PROGRAM) == (paths.RELEASES.name,):
        files.remove_tree(paths.PROGRAM)
