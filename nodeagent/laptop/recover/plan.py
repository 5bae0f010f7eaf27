"""Decides how to recover a cluster, from the surveys of its machines. It has no side effects.

Consul and the Swarm each have a Raft log, and each is considered separately. If it has a leader, it
keeps that leader. Otherwise it continues from the server with the newest log. All other servers
discard their logs first, so that an interruption never leaves two servers that could continue.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

from nodeagent.core import paths, port_numbers
from nodeagent.core.advice import Advice, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.model import LogEnd, Pin, short_hostname
from nodeagent.shared.records.recovery_records import (
    EngineSurvey,
    RecoveryTask,
    SetAsideSwarm,
    Survey,
    SwarmEntry,
    with_newest_log,
)

Tasks = dict[Target, RecoveryTask]  # they run at the same time
COPIED_DISK_PAGE = "docs/restore.md#continue-from-a-copied-disk"


@frozen_dataclass
class Situation:
    """What is left of a cluster, according to the surveys."""

    directory: ClusterDirectory
    surveys: Mapping[Target, Survey]  # of the nodes that answer
    addresses: Mapping[Target, str]  # the current addresses of those nodes
    silent: Mapping[Target, str]  # the other listed machines, each with the reason

    @cached_property
    def servers(self) -> list[Target]:
        """The servers that answer. They must be listed as servers: a worker can report anything."""
        listed = [machine for machine in self.surveys if machine.role == "server"]
        return sorted((each for each in listed if self.surveys[each].is_server), key=_name)

    @property
    def workers(self) -> list[Target]:
        return [machine for machine in self.surveys if machine not in self.servers]

    @cached_property
    def lost(self) -> dict[str, str]:
        """The addresses of the servers that do not answer, listed or not, by name."""
        lost = {_name(each): each.address for each in self.silent if each.role == "server"}
        answering = {survey.name for survey in self.surveys.values()}
        own_addresses = set(self.addresses.values())
        for server in self.servers:
            for name, address in self.surveys[server].consul.voters.items():
                if name not in answering and address not in {*own_addresses, *lost.values()}:
                    lost.setdefault(name, address)
        return dict(sorted(lost.items()))

    @property
    def moved(self) -> list[Target]:
        """The machines whose address differs from that in their spec, their Swarm or the list."""
        return [
            machine
            for machine, address in self.addresses.items()
            if not self.surveys[machine].address
            or (machine.has_separate_address and machine.address != address)
            or self._has_engine_moved(machine)
        ]

    def _has_engine_moved(self, machine: Target) -> bool:
        own = [each.address.partition("/")[0] for each in self.surveys[machine].interfaces]
        return self.swarm(machine).address not in ("", *own)

    # -- Consul

    @property
    def consul_leader(self) -> Target | None:
        """A server whose Consul has a leader."""
        return next((each for each in self.servers if self.surveys[each].consul.has_leader), None)

    @property
    def consul_source(self) -> Target | None:
        """The server with Consul's newest log; None if none has any."""
        return with_newest_log({each: self.surveys[each].consul.log_end for each in self.servers})

    def consul_stages(self) -> list[Tasks]:
        """Return the tasks that give Consul a leader on all servers, in their order."""
        if self.consul_leader:
            damaged = [each for each in self.servers if self.surveys[each].consul.damage]
            return [dict.fromkeys(damaged, RecoveryTask("follow-consul"))]
        source = self.consul_source
        if source is None:
            return [dict.fromkeys(self.servers, RecoveryTask("empty-consul"))]
        others = [server for server in self.servers if server != source]
        lead = RecoveryTask("lead-consul", self.addresses[source])
        return [dict.fromkeys(others, RecoveryTask("follow-consul")), {source: lead}]

    def token_tasks(self) -> Tasks:
        """Return a task for each worker whose token Consul has lost."""
        leader = self.consul_leader
        holders = self.surveys[leader].consul.token_holders if leader else None
        if holders is None:
            return {}
        admitted = [each for each in self.workers if self.surveys[each].consul.uses_own_token]
        forgotten = [each for each in admitted if self.surveys[each].name not in holders]
        return dict.fromkeys(forgotten, RecoveryTask("renew-token"))

    # -- The Swarm

    def swarm(self, machine: Target) -> EngineSurvey:
        """Return a machine's Engine, as it will be once its set-aside state is put back."""
        engine = self.surveys[machine].swarm or EngineSurvey()
        copy = self.set_aside.get(machine)
        return replace(engine, files=copy.files, address=copy.address) if copy else engine

    @property
    def servers_outside_swarm(self) -> list[Target]:
        """The servers that are in no Swarm, and have no manager with a leader to join."""
        engines = {server: self.surveys[server].swarm for server in self.servers}
        if any(engine and engine.has_leader for engine in engines.values()):
            return []
        return [server for server, engine in engines.items() if engine and engine.files is None]

    @cached_property
    def set_aside(self) -> dict[Target, SetAsideSwarm]:
        """The copies of the cluster's Swarm to put back. One of them may have the newest log."""
        live_ids = set()
        for server in self.servers:
            engine = self.surveys[server].swarm
            if engine and engine.files:
                live_ids.add(engine.files.swarm_id)
        swarm_ids = self._recorded_swarm_ids or live_ids
        copies = {}
        for server in self.servers_outside_swarm:
            copy = self.surveys[server].set_aside
            if copy and (not swarm_ids or copy.files.swarm_id in swarm_ids):
                copies[server] = copy
        return copies

    @cached_property
    def quarantined(self) -> list[tuple[Target, SetAsideSwarm]]:
        """The states from copied disks, of Swarms whose log no server has otherwise.

        They are never put back automatically. Their age is unknown, and the machine whose disk was
        copied may still lead that Swarm, under the same node id, where no other node can see it.
        """
        files = [self.swarm(server).files for server in self.servers]
        managed = {each.swarm_id for each in files if each and each.log_end}
        copies = []
        for server in self.servers:
            own = self.surveys[server].quarantined
            copies += [(server, copy) for copy in own if copy.files.swarm_id not in managed]
        return copies

    def put_back_tasks(self) -> Tasks:
        return dict.fromkeys(self.set_aside, RecoveryTask("put-back-swarm"))

    @property
    def _recorded_swarm_ids(self) -> set[str]:
        return {self.surveys[server].consul.swarm_id for server in self.servers} - {""}

    @property
    def is_native(self) -> bool:
        return any(self.surveys[server].swarm for server in self.servers)

    @cached_property
    def _swarm_ids(self) -> set[str]:
        """The id of the cluster's Swarm from Consul, or else the ids of the servers' Swarms."""
        files = [self.swarm(server).files for server in self.servers]
        return self._recorded_swarm_ids or {each.swarm_id for each in files if each}

    @cached_property
    def _node_ids(self) -> dict[Target, str]:
        """The machines that are in the cluster's Swarm, with their ids there."""
        files = {machine: self.swarm(machine).files for machine in self.surveys}
        return {
            machine: each.node_id
            for machine, each in files.items()
            if each and each.swarm_id in self._swarm_ids
        }

    @property
    def swarm_leader(self) -> Target | None:
        """A server whose Engine reaches the leader of the cluster's Swarm."""
        members = [server for server in self.servers if server in self._node_ids]
        return next((server for server in members if self.swarm(server).has_leader), None)

    @property
    def swarm_source(self) -> Target | None:
        """The server that the Swarm continues from; None if none has an intact log."""
        members = [server for server in self.servers if server in self._node_ids]
        intact = [server for server in members if not self.swarm(server).is_damaged]
        return self.swarm_leader or with_newest_log(
            {each: self.swarm(each).log_end for each in intact}
        )

    @cached_property
    def _entries(self) -> dict[str, SwarmEntry]:
        entries = self.swarm(self.swarm_leader).entries if self.swarm_leader else ()
        return {entry.id: entry for entry in entries}

    def follow_tasks(self) -> Tasks:
        """Return the tasks for the nodes whose Engines would not find the Swarm without help."""
        source = self.swarm_source
        if source is None:
            return {}
        others = [machine for machine in self._node_ids if machine != source]
        tasks = {machine: self._follow_task(machine, source) for machine in others}
        return {machine: task for machine, task in tasks.items() if task}

    def _follow_task(self, machine: Target, source: Target) -> RecoveryTask | None:
        swarm, has_moved = self.swarm(machine), self._has_engine_moved(machine)
        leader = self.addresses[source]
        follow = RecoveryTask("follow-swarm", self.addresses[machine], leader, swarm.log_end)
        if swarm.log_end is None and machine not in self.servers:
            if swarm.is_expired:
                return RecoveryTask("leave-swarm", leader=leader)
            managers = [each for each in self.servers if self.swarm(each).has_leader] or [source]
            known = {self.addresses[each] for each in managers}.intersection(swarm.managers)
            return follow if has_moved or (swarm.managers and not known) else None
        if not self.swarm_leader:
            return follow
        entry = self._entries.get(self._node_ids[machine])
        if entry is None:
            return RecoveryTask("leave-swarm", leader=leader)
        if entry.is_manager and not entry.is_raft_member:
            return follow
        # A member of the Raft must keep its log. At a new address, its agent joins again.
        return RecoveryTask("restart-engine") if swarm.is_expired else None

    def lead_tasks(self, pins: tuple[Pin, ...] = ()) -> Tasks:
        source = self.swarm_source
        if self.swarm_leader or source is None:
            return {}
        return {source: RecoveryTask("lead-swarm", self.addresses[source], pins=pins)}

    def forget_tasks(self, names: Iterable[str]) -> Tasks:
        """Return the task that removes these servers, and any manager that matches no machine."""
        managers = [entry.id for entry in self._entries.values() if entry.is_manager]
        former = tuple(node_id for node_id in managers if node_id not in self._node_ids.values())
        task = RecoveryTask("forget", servers=tuple(names), node_ids=former)
        return {self.swarm_leader or self.servers[0]: task} if task.servers or task.node_ids else {}

    def gossip_tasks(self, lost_addresses: Iterable[str] = ()) -> Tasks:
        """Return a task for each worker that is missing in the managers' gossip."""
        leader = self.swarm_leader
        peers = self.swarm(leader).gossip_peers if leader else None
        if leader is None or peers is None:
            return {}
        members = [each for each in self.workers if each in self._node_ids]
        missing = [each for each in members if self.swarm(each).address not in ("", *peers)]
        task = RecoveryTask(
            "redirect-gossip", leader=self.addresses[leader], servers=(*lost_addresses,)
        )
        return dict.fromkeys(missing, task)

    # -- Both systems

    @property
    def has_leaders(self) -> bool:
        return bool(self.consul_leader and (self.swarm_leader or not self.is_native))

    @property
    def has_work(self) -> bool:
        """Whether anything needs to be recovered, or is left over from an interrupted run.

        A lost server that still has its vote does not count: the others have kept their quorum
        without it.
        """
        if self.consul_leader is None or not self.has_leaders:
            return True
        without_vote = self.lost.keys() - self.surveys[self.consul_leader].consul.voters.keys()
        former_managers = [
            entry
            for entry in self._entries.values()
            if entry.is_manager and not entry.is_raft_member
        ]
        tasks = (
            *self.consul_stages(),
            self.follow_tasks(),
            self.token_tasks(),
            self.gossip_tasks(),
        )
        return bool(without_vote or former_managers or self.moved or any(tasks))

    def check(self) -> None:
        """Raise RefusedError, with the next step, if a recovery could not work or would do harm."""
        restore = shell_command("nodeagent", "restore", self.directory.path, "--machines", "FILE")
        if not self.servers:
            raise RefusedError(
                f"no server answers: start one, or correct its line in "
                f"{self.directory.machines_file}. If all are gone, list new machines in a FILE, "
                f"and run:",
                restore,
            )
        advice = advise("switch the servers off, list new machines in a FILE, and run:", restore)
        self._check_quarantine(advice)
        if self.is_native and self.swarm_source is None:
            raise RefusedError(advice.after("no server that answers has the Swarm's log: "))
        if len(self._swarm_ids) > 1:
            raise RefusedError(
                "the servers are in different Swarms, and Consul cannot say which is the "
                "cluster's. On those in the wrong one, run:",
                "docker swarm leave --force",
            )
        for machine in self.lead_tasks():
            files = self.swarm(machine).files
            if files and files.has_autolock:
                problem = (
                    "the Swarm has autolock, with which Docker cannot continue from one manager. "
                    "If most managers are left, run `docker swarm unlock` on each; otherwise "
                )
                raise RefusedError(advice.after(problem))
        self._check_daemons()
        self._check_connections()

    def _check_quarantine(self, restore: Advice) -> None:
        """Refuse if a copied disk has the Swarm that the servers lack, or that a worker is in."""
        files = [self.swarm(worker).files for worker in self.workers]
        joined = {each.swarm_id for each in files if each}
        for server, copy in self.quarantined:
            if self.swarm_source is None or copy.files.swarm_id in joined:
                raise RefusedError(
                    one_line(
                        f"only {server.name} has the Swarm's log, in {copy.directory}, from a "
                        "copied disk of unknown age. If the original machine still exists, start "
                        f"it, and list it in {self.directory.machines_file}. If you have a cluster "
                        f"backup, {restore!s}. To continue from the copy, see {COPIED_DISK_PAGE}"
                    )
                )

    def _check_daemons(self) -> None:
        """Refuse if a daemon is only stopped: it may have the newest log, or complete a quorum."""
        for server in self.servers:
            survey = self.surveys[server]
            is_consul_down = not (survey.consul.is_running or survey.consul.damage)
            is_engine_down = survey.swarm is not None and not survey.swarm.is_running
            if survey.address and (is_consul_down or is_engine_down):
                diagnose = shell_command("nodeagent", "diagnose", self.directory.path)
                raise RefusedError(
                    f"{'Consul' if is_consul_down else 'Docker'} does not run on {server.name}, "
                    f"which has to be fixed first:",
                    diagnose,
                )

    def _check_connections(self) -> None:
        """Refuse if a lost server answers, or if only the network keeps the servers apart."""
        names = {address: name for name, address in self.lost.items()}
        owners = {address: machine for machine, address in self.addresses.items()}
        for server in self.servers:
            for endpoint, is_open in self.surveys[server].connections.items():
                address, _, port = endpoint.partition(":")
                owner = owners.get(address)
                if owner is None and is_open:
                    raise RefusedError(
                        f"{names.get(address, 'a server')} answers {server.name} at {endpoint}, so "
                        "it is not gone: switch it off, or give it a line with a login that works "
                        f"in {self.directory.machines_file}"
                    )
                is_swarms = port == str(port_numbers.SWARM_MANAGER_PORT)
                has_leader = self.swarm_leader if is_swarms else self.consul_leader
                is_listening = owner and self.surveys[owner].connections.get(endpoint)
                if owner and is_listening and not is_open and not has_leader:
                    diagnose = shell_command("nodeagent", "diagnose", self.directory.path)
                    raise RefusedError(
                        f"{server.name} cannot reach {owner.name} at {endpoint}, which has to be "
                        f"fixed first:",
                        diagnose,
                    )

    # -- Descriptions

    def describe_machines(self) -> Iterator[str]:
        """Yield a line for each server, and for each worker that has moved or does not answer."""
        for machine in (*self.servers, *self.workers):
            facts = list(self._describe_server(machine)) if machine in self.servers else []
            if machine in self.moved:
                facts.insert(0, f"its address is {self.addresses[machine]} now")
            if self.swarm(machine).is_expired:
                facts.append("its certificate in the Swarm has expired")
            if facts:
                yield one_line(f"{machine.name}: {'; '.join(facts)}")
        for server, copy in self.quarantined:
            yield one_line(
                f"{server.name}: its disk is a copy, and {copy.directory} has the state of Swarm "
                f"{copy.files.swarm_id}, which no server manages; see {COPIED_DISK_PAGE}"
            )
        for machine, reason in self.silent.items():
            yield one_line(f"{machine.name}: does not answer: {reason}")
        for name in sorted(self.lost.keys() - set(map(_name, self.silent))):
            yield f"{name}: is a server, but is not in the list of machines"

    def _describe_server(self, server: Target) -> Iterator[str]:
        consul, swarm = self.surveys[server].consul, self.surveys[server].swarm
        if consul.damage:
            yield f"Consul cannot read its database ({consul.damage})"
        elif consul.is_running:
            yield _describe_log("Consul", consul.log_end, has_leader=consul.has_leader)
        else:
            yield "Consul does not run"
        if swarm is not None:
            yield _describe_log("the Swarm", swarm.log_end, has_leader=swarm.has_leader)
        if swarm is not None and swarm.is_damaged:
            yield "its copy of the Swarm's state is damaged"

    def describe_plan(self, pins: Sequence[str]) -> Iterator[str]:
        """Yield a sentence for each planned action. `pins` are the lines of a `PinPlan`."""
        yield from self._describe_consul()
        for server, copy in self.set_aside.items():
            yield one_line(
                f"{server.name} is in no Swarm, and gets back the state that was saved in "
                f"{copy.directory}."
            )
        for source in self.lead_tasks():
            yield f"The Swarm continues from {source.name}, which has its newest log."
        if restarted := [*self.lead_tasks(), *self.follow_tasks()]:
            yield f"Docker restarts on {_names(restarted)}, with the containers there."
        yield from pins
        if workers := self.token_tasks():
            yield f"Consul has lost the tokens of {_names(workers)}, and issues new ones."
        if workers := self.gossip_tasks():
            yield f"The Swarm's gossip is joined by {_names(workers)} again, without a restart."
        if self.moved:
            yield f"The new addresses are written to the nodes and to {self.directory.path}."
        if self.lost:
            yield f"These servers are removed permanently: {', '.join(self.lost)}."
        yield f"What is replaced on a node is kept there, in {paths.RECOVERY_COPIES}."

    def _describe_consul(self) -> Iterator[str]:
        source = self.consul_source
        if self.consul_leader:
            for machine in self.consul_stages()[0]:
                yield f"Consul on {machine.name} gets its data from the other servers."
        elif self.moved:
            yield "Consul starts at the new addresses, and continues from its newest log."
        elif source:
            yield f"Consul continues from {source.name}, which has its newest log."
        else:
            yield (
                "No server has Consul's data, so it starts empty: keys that you have stored in it "
                "are lost. The Swarm does not depend on them."
            )


def _describe_log(owner: str, log_end: LogEnd | None, *, has_leader: bool) -> str:
    if has_leader:
        return f"{owner} has a leader"
    if log_end is None:
        return f"{owner} has no data here"
    return f"{owner} has no leader, and its log ends at term {log_end.term}, index {log_end.index}"


def _name(machine: Target) -> str:
    return short_hostname(machine.name)


def _names(machines: Iterable[Target]) -> str:
    return ", ".join(sorted(machine.name for machine in machines))
