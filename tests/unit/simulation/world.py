"""What the simulated machines share: Consul's data, the Swarms, and the machines themselves."""

from __future__ import annotations

import copy
import functools
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import ParamSpec

from nodeagent.agent.steps.acls import (
    ANONYMOUS_ACCESSOR,
    MANAGEMENT_POLICY,
    MASTER_TOKEN_DESCRIPTIONS,
)
from nodeagent.core import paths
from nodeagent.core.errors import Secret
from nodeagent.machine.model import Entry, Policy, Token
from nodeagent.spec.spec import NodeSpec
from tests.unit.simulation.certificates import PKI
from tests.unit.simulation.machine import Machine
from tests.unit.simulation.swarm import Swarm


class Numbers:
    """1, 2, 3 and so on, by `next`. Unlike `itertools.count`, a deep copy continues by itself."""

    def __init__(self) -> None:
        self.last = 0

    def __next__(self) -> int:
        self.last += 1
        return self.last


class World:
    """One cluster's machines, and what exists once for all of them."""

    def __init__(self) -> None:
        self.machines: dict[str, Machine] = {}  # by name
        self.swarms: dict[str, Swarm] = {}  # native ones, by id
        self.ids = Numbers()  # for whatever needs a new id
        self.duplicate_starts: list[str] = []  # two machines ran as one node: always a fault
        # Consul's key-value store and its sessions.
        self.kv: dict[str, Entry] = {}
        self.index = Numbers()
        self.sessions: dict[str, str] = {}  # each session's node
        self.deleting_sessions: set[str] = set()  # their keys are deleted when they end
        # Consul's access control.
        self.policies: dict[str, Policy] = {}  # by name
        self.tokens: dict[str, Token] = {
            ANONYMOUS_ACCESSOR: Token(ANONYMOUS_ACCESSOR, (), "Anonymous Token")
        }
        self.gossip_keys: list[str] = []  # the first one is in use
        # Consul's members and its quorum.
        self.left_consul: set[str] = set()  # nodes that left, or were made to
        self.former_owners: dict[str, Machine] = {}  # node name: whose registrations it still has
        self.bootstrapped = False  # there has been a leader
        self.min_quorum = 0  # 0: not set yet
        self.voters: set[str] = set()  # the servers that count for the quorum, even if they are off
        self.raft_ids: dict[str, str] = {}  # the node id with which each voter got its vote

    def copy(self) -> World:
        """Return an independent world in the present state of this one."""
        shared: list[object] = [PKI]  # what never changes needs no copy
        for machine in self.machines.values():
            shared += [machine.given_spec, *machine.files.texts, *machine.files.modes]
            shared += machine.systemd.units.values()
        shared += [*self.kv.values(), *self.policies.values(), *self.tokens.values()]
        return copy.deepcopy(self, {id(value): value for value in shared})

    # Machines.

    def machine(self, spec: NodeSpec, address: str) -> Machine:
        """Add a machine; its name is its role and the last part of its address, as `server11`."""
        name = f"{spec.role}{address.rpartition('.')[2]}"
        machine = Machine(self, spec, name, address)
        self.machines[name] = machine
        return machine

    def destroy(self, name: str) -> None:
        """Turn a machine off for good. Consul and the Swarm still list it."""
        machine = self.machines[name]
        machine.lose_power()
        machine.system_engine.containers.clear()
        swarm = self.swarms.get(machine.engine.swarm_id)
        if swarm is not None:
            swarm.departed.append(replace(machine.engine.node_in(swarm, name), state="down"))
            swarm.managers.discard(name)
            swarm.workers.discard(name)

    def rename(self, machine: Machine, name: str) -> None:
        """Give a machine another name. Its Consul is a new node, its Swarm node stays the same."""
        old_name = machine.name
        machine.name = name
        self.machines = {known.name: known for known in self.machines.values()}
        self.left_consul.add(old_name)
        self.left_consul.discard(name)
        for swarm in self.swarms.values():
            for names in (swarm.managers, swarm.workers, swarm.drained):
                if old_name in names:
                    names.remove(old_name)
                    names.add(name)
            if old_name in swarm.node_labels:
                swarm.node_labels[name] = swarm.node_labels.pop(old_name)
            if old_name in swarm.tasks:
                swarm.tasks[name] = swarm.tasks.pop(old_name)

    def clone(self, original: Machine, name: str, address: str) -> Machine:
        """Add a machine with a copy of another one's disk, as made from a snapshot. It is off."""
        clone = Machine(self, original.spec, name, address)
        clone.files.texts = dict(original.files.texts)
        clone.files.links = dict(original.files.links)
        clone.files.modes = dict(original.files.modes)
        clone.files.directories = set(original.files.directories)
        clone.system_engine.images = set(original.system_engine.images)
        clone.system_engine.containers = dict(original.system_engine.containers)
        clone.system_engine.definitions = dict(original.system_engine.definitions)
        clone.systemd.units = dict(original.systemd.units)
        clone.systemd.loaded_units = dict(original.systemd.loaded_units)
        clone.program.installed_version = original.program.installed_version
        self.machines[name] = clone
        clone.lose_power()
        clone.files.texts[paths.INSTANCE_ID] = f"instance-of-{name}\n"
        return clone

    # Consul.

    def leader(self) -> str:
        """Return the address of Consul's leader, or "" if there is no quorum.

        The first quorum needs as many servers as the spec says; each later one a majority of the
        voters. All servers that run while there is a leader become voters.
        """
        servers = [
            machine
            for machine in self.machines.values()
            if machine.consul.is_server and machine.name not in self.left_consul
        ]
        running = [server for server in servers if server.consul_is_up]
        if not running:
            return ""
        if self.bootstrapped:
            voting = [server for server in running if self._has_vote(server)]
            if len(voting) <= len(self.voters) // 2:
                return ""
            running = [*voting, *(server for server in running if server not in voting)]
        elif len(running) < servers[0].given_spec.servers:
            return ""
        self.bootstrapped = True
        for server in running:
            self.voters.add(server.name)
            self.raft_ids[server.name] = server.consul.node_id
        leader = running[0]
        self._create_master_token(leader)
        return f"{leader.address}:8300"

    def forget_consuls_data(self) -> None:
        """Empty what the servers share, as when all of them have lost their databases."""
        empty = World()
        for name in (
            "kv",
            "sessions",
            "policies",
            "tokens",
            "bootstrapped",
            "min_quorum",
            "voters",
            "raft_ids",
        ):
            setattr(self, name, getattr(empty, name))
        for machine in self.machines.values():
            machine.consul.registered.clear()

    def _has_vote(self, server: Machine) -> bool:
        """Whether it is a voter, and still the same node as when it became one."""
        has_same_id = self.raft_ids.get(server.name) == server.consul.node_id
        return has_same_id and server.name in self.voters

    def _create_master_token(self, leader: Machine) -> None:
        """Create the management token that the leader's configuration has, unless it exists."""
        secret = Secret(leader.consul.loaded_tokens.get("master", ""))
        if not secret.reveal() or any(token.secret == secret for token in self.tokens.values()):
            return
        accessor = str(uuid.uuid5(uuid.NAMESPACE_OID, str(next(self.ids))))
        self.tokens[accessor] = Token(
            accessor, (MANAGEMENT_POLICY,), MASTER_TOKEN_DESCRIPTIONS[0], secret
        )

    def open_session(self, node: str) -> str:
        """Return the id of a new session."""
        session = f"session-{next(self.ids)}"
        self.sessions[session] = node
        return session

    def end_session(self, session: str) -> None:
        """End a session, and release or delete the keys that it holds."""
        self.sessions.pop(session, None)
        held_keys = [key for key, entry in self.kv.items() if entry.session == session]
        for key in held_keys:
            if session in self.deleting_sessions:
                del self.kv[key]
            else:
                self.kv[key] = replace(self.kv[key], session="", index=next(self.index))

    def end_sessions_of(self, node: str) -> None:
        for session in [session for session, owner in self.sessions.items() if owner == node]:
            self.end_session(session)

    def run_classic_swarm(self) -> None:
        """Have classic Swarm's containers do on all machines what they do all the time.

        Nothing runs in the background here, so this is done just before somebody looks.
        """
        if self.leader():
            for machine in self.machines.values():
                machine.system_engine.run_classic_swarm()


P = ParamSpec("P")


def made_once(make: Callable[P, World]) -> Callable[P, World]:
    """Decorate a function that brings a world into some state, so that it runs only once.

    Every call with the same arguments returns a copy of its own.
    """
    cached_make = functools.cache(make)

    @functools.wraps(make)
    def copied(*args: P.args, **kwargs: P.kwargs) -> World:
        return cached_make(*args, **kwargs).copy()

    return copied
