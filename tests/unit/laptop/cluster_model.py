"""A cluster in memory that notes the harm which is done to it.

Its nodes have no guards: they drain, restart and leave whenever they are told to, as a node of an
old release may. Harm is judged by what then happens to tasks and votes, with none of the
program's rules.
"""

from __future__ import annotations

import functools
import json
from dataclasses import dataclass, field
from typing import Any

from nodeagent.core import json_records, paths
from nodeagent.core.errors import SpecError
from nodeagent.laptop.directory import directory
from nodeagent.laptop.ssh.node_state import spec_digest
from nodeagent.laptop.ssh.shell import MachineIdentity
from nodeagent.spec import spec

BAD_OPTION = "no-such-bridge"  # an Engine does not start with it
OLD_DIGEST, NEW_DIGEST = "1" * 64, "2" * 64


@functools.lru_cache(maxsize=1024)
def settings_of(text: str) -> dict[str, Any]:
    """Return the keys of a spec; none if it is invalid."""
    try:
        return spec.dump(spec.parse(text, "node.yaml", spec.Spec))
    except SpecError:
        return {}


@dataclass
class Node:
    """A machine; without a spec it is no node."""

    hostname: str
    address: str
    spec: str = ""
    pushed_spec: str = ""
    old_spec: str = ""
    installed_digests: str = ""
    release: str = OLD_DIGEST
    old_release: str = ""
    changed_json: str = ""
    serials_json: str = ""
    secrets: str = ""
    drained_by: str = ""  # "push" or "owner"
    is_up: bool = True
    is_installed: bool = True
    is_member: bool = True  # of Consul and the Swarm
    is_running: bool = True  # its agent
    breaks_with: str = BAD_OPTION  # it is blocked with this in its spec, or as its release
    refuses_drain: bool = False
    refuses_leave: bool = False
    unknown_key: str = "never"  # its release refuses a spec with this
    reported: dict[str, Any] = field(default_factory=dict)  # other fields of its NodeState
    restarts: list[str] = field(default_factory=list)  # of its Engine: who had drained it
    joined_cluster: str = "demo"  # in identity.json
    has_other_host_key: bool = False  # than the laptop knows
    has_token: bool = False  # Consul has one for its name, of an earlier machine
    lock_file: str = ""
    lock_session: object = None  # which holds the lock

    @property
    def settings(self) -> dict[str, Any]:
        return settings_of(self.spec)

    @property
    def is_server(self) -> bool:
        return self.is_member and self.settings.get("role") == "server"

    @property
    def runs_engine(self) -> bool:
        return self.is_up and self.is_member and BAD_OPTION not in self.spec

    @property
    def status(self) -> str:
        is_blocked = self.breaks_with in self.spec or self.breaks_with == self.release
        is_blocked |= self.has_token
        state = "blocked" if is_blocked else "ready"
        is_running = self.is_running and bool(self.spec)
        message = f"it is {state} with {paths.SPEC}" if is_blocked else f"it is {state}"
        return json.dumps({"state": state, "sentence": message, "is_running": is_running})

    def state(self) -> str:
        names = ["spec", "pushed_spec", "old_spec", "installed_digests", "release", "old_release"]
        names += ["changed_json", "serials_json", "is_installed", "hostname"]
        version = "0.2.0" if self.release == OLD_DIGEST else "0.3.0 (build beef)"
        return json.dumps(
            {name: getattr(self, name) for name in names}
            | {"processor": "x86_64", "status_json": self.status}
            | {"is_drained_by_push": self.drained_by == "push"}
            | {"version_line": f"nodeagent {version}", **self.reported}
        )

    def identity(self) -> str:
        record = json.dumps({"cluster": self.joined_cluster}) if self.spec else ""
        own = tuple(sorted(directory.fingerprints_of_secrets(self.secrets)))
        return json_records.dump(
            MachineIdentity(self.hostname, (self.address,), self.spec, record, own)
        )

    def facts(self) -> str:
        """Return what `bootstrap` asks for."""
        return json.dumps(
            {"hostname": self.hostname, "interfaces": [["eth0", f"{self.address}/16"]]}
            | {"private_address": "", "processor": "x86_64", "python": [3, 12], "linux": [6, 1]}
            | {"can_have_nft": True, "baked": "", "spec": self.spec}
        )

    def swarm_node(self) -> dict[str, Any]:
        """Return its entry of `GET /nodes`."""
        reachability = "reachable" if self.runs_engine else "unreachable"
        return {
            "ID": self.hostname,
            "Description": {"Hostname": self.hostname},
            "Spec": {
                "Role": "manager" if self.is_server else "worker",
                "Availability": "drain" if self.drained_by else "active",
            },
            "Status": {"State": "ready" if self.runs_engine else "down", "Addr": self.address},
            "ManagerStatus": {"Reachability": reachability} if self.is_server else None,
        }


@dataclass
class Service:
    """A service with one task, whose data is where that task has last run."""

    name: str
    node: str
    has_data: bool = True
    is_pinned: bool = False

    def api_entry(self) -> dict[str, Any]:
        mounts = [{"Type": "volume", "Source": self.name}] if self.has_data else []
        constraints = [f"node.hostname=={self.node}"] if self.is_pinned else []
        template = {"ContainerSpec": {"Mounts": mounts}, "Placement": {"Constraints": constraints}}
        content = {"Name": self.name, "Mode": {"Replicated": {}}, "TaskTemplate": template}
        return {"ID": self.name, "Version": {"Index": 1}, "Spec": content}


@dataclass
class ClusterModel:
    """The machines by their host names, and what happens to them."""

    nodes: dict[str, Node] = field(default_factory=dict)
    services: list[Service] = field(default_factory=list)
    may_lose_data: bool = False  # the owner has said so, or a machine has failed
    harms: list[str] = field(default_factory=list)

    @property
    def members(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.is_member]

    @property
    def servers(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.is_server]

    def has_quorum(self, daemon: str, without: Node | None = None) -> bool:
        """Whether the servers of "consul" or of the "engine" have a quorum."""
        up = [each for each in self.servers if each.is_up and each is not without]
        answering = [each for each in up if daemon == "consul" or each.runs_engine]
        return 2 * len(answering) > len(self.servers)

    def drain(self, node: Node, by: str) -> None:
        node.drained_by = node.drained_by or by
        self.end_tasks(node)

    def end_tasks(self, node: Node) -> None:
        """Have the Swarm schedule a node's tasks anew; it prefers any other node."""
        others = [each for each in self.members if each is not node and each.runs_engine]
        others = [each for each in others if not each.drained_by]
        if not others or not self.has_quorum("engine"):
            return
        for service in self.services:
            if service.node == node.hostname and not service.is_pinned:
                service.node = others[0].hostname
                if service.has_data and not self.may_lose_data:
                    self.harms.append(f"data: {service.name} has left it on {node.hostname}")

    def install(self, node: Node, text: str, release: str = "") -> None:
        """Give a node a spec, and restart what it changes."""
        old, new = node.settings, settings_of(text)
        if old.get("engine") != new.get("engine"):
            node.restarts.append(node.drained_by)
            if node.runs_engine:
                self._restart(node, "engine")
                self.end_tasks(node)
        if node.is_server and old.get("consul") != new.get("consul"):
            self._restart(node, "consul")
        had_quorum = self._quorums()
        is_demoted = node.is_server and new["role"] == "worker"
        node.installed_digests += f"{spec_digest(text)}  -\n"
        node.spec, node.release = text, release or node.release
        node.is_member = node.is_running = node.is_installed = True
        if is_demoted:
            self._check_quorums_stay(had_quorum, node)

    def leave(self, node: Node) -> None:
        self.end_tasks(node)
        had_quorum = self._quorums()
        node.is_member = node.is_running = False
        node.drained_by = ""
        self._check_quorums_stay(had_quorum, node)

    def _restart(self, node: Node, daemon: str) -> None:
        """One or two servers have no quorum during any restart."""
        is_redundant = len(self.servers) >= 3 and self.has_quorum(daemon)
        if is_redundant and not self.has_quorum(daemon, without=node):
            self.harms.append(f"quorum: lost while the {daemon} of {node.hostname} restarts")

    def _quorums(self) -> list[str]:
        return [daemon for daemon in ("consul", "engine") if self.has_quorum(daemon)]

    def _check_quorums_stay(self, before: list[str], node: Node) -> None:
        if set(before) - set(self._quorums()):
            self.harms.append(f"quorum: lost without the vote of {node.hostname}")

    def servers_report(self, server: Node) -> str:
        """Return what a server's Consul and Engine say; without a quorum they say less."""
        report: dict[str, Any] = {"peers": "", "members": ""}
        if server.is_member:
            report["members"] = "".join(
                f"{each.hostname} {each.address}:8301 {'alive' if each.is_up else 'failed'}\n"
                for each in self.members
            )
        if server.is_member and self.has_quorum("consul"):
            report["peers"] = "".join(
                f"{each.hostname} id {each.address}:8300 follower true 3\n" for each in self.servers
            )
        if server.is_server and server.runs_engine and self.has_quorum("engine"):
            running = {"DesiredState": "running", "Status": {"State": "running"}}
            report["nodes"] = [node.swarm_node() for node in self.members]
            report["services"] = [service.api_entry() for service in self.services]
            report["tasks"] = [
                {"ServiceID": each.name, "NodeID": each.node, **running} for each in self.services
            ]
            report["services_of_lost_nodes"] = {
                node.hostname: [each.name for each in self.services if each.node == node.hostname]
                for node in self.members
                if not node.runs_engine
            }
        return json.dumps(report)

    def cluster_status(self) -> str:
        nodes = [
            {"name": node.hostname, "address": node.address, "sentence": ""}
            | {"role": "server" if node.is_server else "worker"}
            | {"state": "ready" if node.is_up else "missing"}
            for node in self.members
        ]
        return json.dumps({"sentence": "", "nodes": nodes})
