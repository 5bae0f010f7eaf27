"""A cluster in memory that notes the harm which is done to it.

Its nodes have no guards: they drain, restart and leave whenever they are told to, as a node of an
old release may. They only wait for the maintenance lock: a node with OLD_DIGEST is a stand-in that
does so as f5d88bf2 does, and the others use the program's own rule. Harm is judged by what then
happens to tasks and votes, with none of the program's rules.
"""

from __future__ import annotations

import base64
import functools
import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from nodeagent.agent.steps.disruption import take_lock
from nodeagent.core import json_records, paths
from nodeagent.core.errors import SpecError
from nodeagent.laptop.bootstrap.on_node import Facts
from nodeagent.laptop.directory.fingerprints import fingerprints_of_secrets
from nodeagent.laptop.push.push_on_node import spec_digest
from nodeagent.laptop.ssh.shell import MachineIdentity
from nodeagent.machine.model import ABSENT, Entry, Interface, Op
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records.drain_records import MANUAL, UPDATE, Cordon
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.spec import spec

KEYS = keys_of("demo")

BAD_OPTION = "no-such-bridge"  # an Engine does not start with it
OLD_DIGEST, NEW_DIGEST = "1" * 64, "2" * 64
TOO_OLD_DIGEST = "5" * 64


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
    drained_by: str = ""  # "push", "update" or "owner"
    drained_marker: str = ""  # which command that was, if it is "push"
    labels: dict[str, str] = field(default_factory=dict)  # in the Swarm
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
    boots: int = 0
    booting_for: int = 0  # ticks
    is_restart_due: bool = False  # its agent waits for the maintenance lock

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
        if self.is_restart_due and not is_blocked:
            state, message = "waiting", "waiting at restart for the maintenance lock"
        return json.dumps({"state": state, "sentence": message, "is_running": is_running})

    @property
    def version(self) -> str:
        return {OLD_DIGEST: "0.7.0", TOO_OLD_DIGEST: "0.6.0"}.get(
            self.release, "0.8.0 (build beef)"
        )

    def state(self):
        names = ["spec", "pushed_spec", "old_spec", "installed_digests", "release", "old_release"]
        names += ["changed_json", "serials_json", "is_installed", "hostname"]
        return (
            {name: getattr(self, name) for name in names}
            | {"processor": "x86_64", "status_json": self.status, "boot_id": str(self.boots)}
            | {"is_drained_by_push": self.drained_by == "push"}
            | {"drained_marker": self.drained_marker if self.drained_by == "push" else ""}
            | {"version_line": f"nodeagent {self.version}", **self.reported}
        )

    def identity(self) -> str:
        record = json.dumps({"cluster": self.joined_cluster}) if self.spec else ""
        own = tuple(sorted(fingerprints_of_secrets(self.secrets)))
        return json_records.dump(
            MachineIdentity(self.hostname, (self.address,), self.spec, record, own)
        )

    def facts(self) -> Facts:
        interfaces = (Interface("eth0", f"{self.address}/16"),)
        return Facts(interfaces, "", "x86_64", (3, 12), (6, 1), True, self.hostname, "", self.spec)

    def swarm_node(self) -> dict[str, Any]:
        """Return its entry of `GET /nodes`."""
        reachability = "reachable" if self.runs_engine else "unreachable"
        reason = UPDATE if self.drained_by == "update" else MANUAL
        cordon = Cordon("1", reason, "active", "drain", 0)
        return {
            "ID": self.hostname,
            "Description": {"Hostname": self.hostname},
            "Spec": {
                "Role": "manager" if self.is_server else "worker",
                "Availability": "drain" if self.drained_by else "active",
                "Labels": cordon.added_to(self.labels) if self.drained_by else self.labels,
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
    stack: str = ""
    is_job: bool = False
    template: dict[str, Any] | None = field(default=None, compare=False)  # as `deploy` has sent it

    def api_entry(self) -> dict[str, Any]:
        mounts = [{"Type": "volume", "Source": self.name}] if self.has_data else []
        constraints = [f"node.hostname=={self.node}"] if self.is_pinned else []
        template = {"ContainerSpec": {"Mounts": mounts}, "Placement": {"Constraints": constraints}}
        labels = {"com.docker.stack.namespace": self.stack} if self.stack else {}
        content = {
            "Name": self.name,
            "Labels": labels | ({"nodeagent.job": "true"} if self.is_job else {}),
            "Mode": {"Replicated": {"Replicas": 1}},
            "TaskTemplate": self.template or template,
        }
        return {"ID": self.name, "Version": {"Index": 1}, "Spec": content}


@dataclass
class ConsulStore:
    """Consul's keys and sessions. tests/contract/test_consul.py compares it with Consul."""

    kv: dict[str, Entry] = field(default_factory=dict)
    index: int = 0

    def transact(self, *ops: Op) -> bool:
        kv = dict(self.kv)
        self.index += 1
        for op in ops:
            old = kv.get(op.key, ABSENT)
            is_compared = op.verb in ("cas", "check-index", "check-not-exists")
            if (is_compared and old.index != op.index) or (op.verb == "lock" and old.session):
                return False
            new = Entry(op.value, old.index, op.session or old.session)
            if op.verb in ("set", "cas", "lock") and new != old:
                kv[op.key] = replace(new, index=self.index)
            if op.verb == "delete":
                kv.pop(op.key, None)
        self.kv = kv
        return True

    def answer(self, path: str, body: Any) -> tuple[int, Any]:
        """Return the status and the body of the answer to a PUT."""
        if path == "txn?consistent":
            prefixes = tuple(op["KV"]["Key"] for op in body)
            found = [key for key in self.kv if key.startswith(prefixes)]
            return 200, {"Results": [{"KV": self._pair(key)} for key in found] or None}
        if path == "txn":
            ops = [
                Op(op["Verb"], op["Key"], value, op.get("Index", 0), op.get("Session", ""))
                for op in (each["KV"] for each in body)
                for value in [base64.b64decode(op.get("Value", "")).decode()]
            ]
            return (200, {}) if self.transact(*ops) else (409, {})
        self.index += 1
        for key, entry in self.kv.items():
            if path == f"session/destroy/{entry.session}":
                self.kv[key] = Entry(entry.value, self.index)
        return 200, {"ID": f"session-{self.index}"}

    def _pair(self, key: str) -> dict[str, Any]:
        entry = self.kv[key]
        value = base64.b64encode(entry.value.encode()).decode()
        return {"Key": key, "Value": value, "ModifyIndex": entry.index, "Session": entry.session}


@dataclass
class ClusterModel:
    """The machines by their host names, and what happens to them."""

    nodes: dict[str, Node] = field(default_factory=dict)
    services: list[Service] = field(default_factory=list)
    may_lose_data: bool = False  # the owner has said so, or a machine has failed
    harms: list[str] = field(default_factory=list)
    consul: ConsulStore = field(default_factory=ConsulStore)
    out_of_service: set[str] = field(default_factory=set)  # on purpose, and not by the owner
    boot_ticks: int = 0
    removal_delay: int = 0  # for how many listings the Swarm still has a node that has left
    departed: list[dict[str, Any]] = field(default_factory=list)  # its entry, for each of them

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
        if node.drained_by != "owner":
            self._take_out(node)
        self.end_tasks(node)

    def undrain(self, node: Node, by: str) -> None:
        node.drained_by = node.drained_by.replace(by, "")
        if node.drained_by in ("", "owner"):
            self.out_of_service.discard(node.hostname)

    def _take_out(self, node: Node, *, for_a_moment: bool = False) -> None:
        others = self.out_of_service - {node.hostname}
        if others and node.hostname not in self.out_of_service:
            self.harms.append(f"two out: {node.hostname}, while {min(others)} is out of service")
        if not for_a_moment:
            self.out_of_service.add(node.hostname)

    def reboot(self, node: Node) -> None:
        self._take_out(node, for_a_moment=True)
        self._restart(node, "consul")
        self.restart_engine(node)
        node.boots += 1
        node.lock_session, node.lock_file = None, ""
        node.booting_for, node.is_up = self.boot_ticks, not self.boot_ticks

    def restart_engine(self, node: Node) -> None:
        node.is_restart_due = False
        if node.runs_engine:
            self._take_out(node, for_a_moment=True)
            self._restart(node, "engine")
            self.end_tasks(node)

    def tick(self) -> None:
        """Let a moment pass, in which machines boot, and agents restart their Engines."""
        for node in self.nodes.values():
            if node.booting_for:
                node.booting_for -= 1
                node.is_up = not node.booting_for
            if node.is_restart_due and node.is_member and node.is_up and self._may_restart(node):
                self.restart_engine(node)

    def _may_restart(self, node: Node) -> bool:
        lock = MaintenanceLock.among(KEYS, self.consul.kv)
        plan = take_lock(lock, node.hostname, "restart-engine")
        return plan is None or bool(plan.changes)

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
        node.release = release or node.release
        if old.get("engine") != new.get("engine"):
            node.restarts.append(node.drained_by)
            node.is_restart_due = node.runs_engine and BAD_OPTION not in text
            if not node.is_restart_due or self._may_restart(node):
                self.restart_engine(node)
        if node.is_server and old.get("consul") != new.get("consul"):
            self._take_out(node, for_a_moment=True)
            self._restart(node, "consul")
        had_quorum = self._quorums()
        is_demoted = node.is_server and new["role"] == "worker"
        node.installed_digests += f"{spec_digest(text)}  -\n"
        node.spec = text
        node.is_member = node.is_running = node.is_installed = True
        if is_demoted:
            self._check_quorums_stay(had_quorum, node)

    def leave(self, node: Node) -> None:
        if node.is_member:
            self._take_out(node)
            self.departed += [node.swarm_node()] * self.removal_delay
        self.out_of_service.discard(node.hostname)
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

    def servers_report(self, server):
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
        return report | self.swarm_listing(server)

    def swarm_listing(
        self, server: Node, is_running: Callable[[Service], bool] = bool
    ) -> dict[str, Any]:
        if not (server.is_server and server.runs_engine and self.has_quorum("engine")):
            return {}
        tasks = []
        for service in self.services:
            state = "running" if is_running(service) else "pending"
            tasks.append(
                {"ServiceID": service.name, "NodeID": service.node, "DesiredState": "running"}
                | {"Spec": service.api_entry()["Spec"]["TaskTemplate"]}
                | {"Status": {"State": state, "Err": "" if state == "running" else "no node"}}
            )
        services = [service.api_entry() for service in self.services]
        nodes = [node.swarm_node() for node in self.members] + self.departed[:1]
        del self.departed[:1]
        return {"nodes": nodes, "services": services, "tasks": tasks, "now": 1000}

    def cluster_status(self) -> str:
        nodes = [
            {"name": node.hostname, "address": node.address, "sentence": ""}
            | {"version": node.version.split()[0]}
            | {"role": "server" if node.is_server else "worker"}
            | {"state": "ready" if node.is_up else "missing"}
            for node in self.members
        ]
        leader = self.servers[0].hostname if self.has_quorum("consul") else ""
        return json.dumps({"sentence": "", "nodes": nodes, "consul_leader": leader})


@dataclass
class RollingUpdate:
    """A stand-in for the server that updates all nodes. It reads in one tick, and writes later."""

    model: ClusterModel
    due: list[Node]
    seen: MaintenanceLock | None = None
    was_out: bool = False  # the node in the slot, before its update

    def tick(self) -> None:
        model, store = self.model, self.model.consul
        if not (model.has_quorum("consul") and model.has_quorum("engine")):
            return
        lock = MaintenanceLock.among(KEYS, store.kv)
        slot = UpdateSlot.parse(lock.slot_entry.value)
        if slot.node:
            self._advance(model.nodes[slot.node], slot.phase, lock)
            return
        seen, self.seen = self.seen, lock
        self.due = [node for node in self.due if node.is_member]
        are_all_there = all(node.runs_engine for node in model.members)
        if seen and not seen.entry.session and self.due and are_all_there:
            write = self._write(self.due[0].hostname, "drain", seen)
            if store.transact(*seen.checks_for_slot, write):
                self._drain(self.due.pop(0))

    def _drain(self, node: Node) -> None:
        """The real one passes over a node whose services could lose their data."""
        self.was_out = node.hostname in self.model.out_of_service
        may_lose_data, self.model.may_lose_data = self.model.may_lose_data, True
        self.model.drain(node, "update")
        self.model.may_lose_data = may_lose_data

    def _advance(self, node: Node, phase: str, lock: MaintenanceLock) -> None:
        model = self.model
        are_all_there = all(each.runs_engine for each in model.members)
        if phase == "drain" and are_all_there and node.is_member and not lock.entry.session:
            model.consul.transact(self._write(node.hostname, "update", lock))
            may_lose_data, model.may_lose_data = model.may_lose_data, True
            model.reboot(node)
            model.may_lose_data = may_lose_data
        elif not node.booting_for and (
            phase == "update" or not are_all_there or not node.is_member
        ):
            model.undrain(node, "update")
            if not self.was_out:  # even with a drain that the owner has passed over with --force
                model.out_of_service.discard(node.hostname)
            model.consul.transact(self._write("", "", lock))

    def _write(self, node: str, phase: str, lock: MaintenanceLock) -> Op:
        slot = UpdateSlot(node=node, phase=phase)
        return Op("cas", KEYS.update_slot, slot.dump(), lock.slot_entry.index)
