"""Reads the status of a cluster, or of one of its nodes, over SSH."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Annotated, Any, Literal

from nodeagent.core import json_records
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.wrap_text import fix_columns, wrap_paragraph
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import (
    NoMachineAnswers,
    RemoteCluster,
    RemoteCommandFailed,
    first_answer,
    listed_servers,
    query_json,
    refuse_too_old,
    servers_first,
)
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.shared.records.encryption_records import Phase
from nodeagent.shared.reports import cluster_table
from nodeagent.shared.reports.node_status import SCHEMA_VERSION, status_line, status_text

TIMEOUT_S = 25.0  # ssh connects within 10 s, and each request of `status` times out after 1 or 2 s


@frozen_dataclass(kw_only=True)
class ClusterMember:
    """A node as Consul knows it."""

    name: str
    address: str
    role: str
    version: str = ""
    build: str = ""
    state: Literal["starting", "waiting", "blocked", "ready", "paused", "silent", "missing"]
    message: Annotated[str, json_records.Key("sentence")]
    is_old: bool = False
    engine_version: str = ""
    availability: Literal["active", "pause", "drain", ""] = ""
    tasks: int | None = None


@frozen_dataclass
class _SwarmState:
    id: str
    leader: str


@frozen_dataclass
class _ServiceState:
    name: str
    is_critical: bool


@frozen_dataclass
class _BackupsState:
    message: Annotated[str, json_records.Key("sentence")]
    taken_at: float | None
    sent_at: float | None


@frozen_dataclass
class _HeartbeatState:
    message: Annotated[str, json_records.Key("sentence")]
    called_at: float | None


@frozen_dataclass
class _MaintenanceState:
    message: Annotated[str, json_records.Key("sentence")]
    node: str
    fix: str = ""


@frozen_dataclass
class _DataFault:
    kind: str
    service: str
    volumes: tuple[str, ...]
    message: Annotated[str, json_records.Key("sentence")]


@frozen_dataclass
class ClusterStatus:
    """What `status --cluster --json` prints: docs/cluster.schema.json."""

    message: Annotated[str, json_records.Key("sentence")]
    nodes: tuple[ClusterMember, ...] = ()
    services: tuple[_ServiceState, ...] = ()
    backups: _BackupsState | None = None
    encryption: Phase | None = None
    swarm: _SwarmState | None = None
    consul_leader: str = ""
    heartbeat: _HeartbeatState | None = None
    data_faults: tuple[_DataFault, ...] | None = None
    maintenance: _MaintenanceState | None = None

    def node_of(self, machine: Target) -> ClusterMember | None:
        """Return a listed machine's node. Its host name may differ from its listed name."""
        by_name = self._nodes_by_name.get(short_hostname(machine.name))
        return by_name or self._nodes_by_address.get(machine.address)

    def unlisted(self, machines: Iterable[Target]) -> list[ClusterMember]:
        """Return the nodes that are not among these machines."""
        listed = {self.node_of(machine) for machine in machines}
        return [node for node in self.nodes if node not in listed]

    @cached_property
    def _nodes_by_name(self) -> dict[str, ClusterMember]:
        return {node.name: node for node in self.nodes}

    @cached_property
    def _nodes_by_address(self) -> dict[str, ClusterMember]:
        """A renamed machine appears twice for a while; the entry that is not missing wins."""
        missing_first = sorted(self.nodes, key=lambda node: node.state != "missing")
        return {node.address: node for node in missing_first}


def ask_cluster_state(cluster: RemoteCluster, machine: Target) -> ClusterStatus:
    """Return the cluster as a machine sees it; raises HostError, including if Consul is down."""
    parse = partial(json_records.from_json, ClusterStatus)
    state = query_json(cluster, machine, ("status", "--cluster"), parse, timeout_s=TIMEOUT_S)
    if not state.nodes:
        raise RemoteCommandFailed(machine, state.message)
    return state


def find_server(cluster: RemoteCluster) -> tuple[Target, ClusterStatus]:
    """Return a server to run a command on, and the cluster as it sees it.

    Consul answers on that server. A paused server refuses all changes, so it is returned only if no
    other server is ready. Raises NoMachineAnswers, and RefusedError if its release is too old.
    """
    ask = partial(ask_cluster_state, cluster)
    server, state = first_answer(ask, listed_servers(cluster))
    if _has_state(state, server, "paused"):
        ready_servers = [each for each in cluster.servers if _has_state(state, each, "ready")]
        with contextlib.suppress(NoMachineAnswers):
            server, state = first_answer(ask, ready_servers)
    if node := state.node_of(server):
        refuse_too_old(cluster, server.name, node.version)
    return server, state


def known_state(cluster: RemoteCluster, servers: Sequence[Target]) -> ClusterStatus | None:
    """Return the cluster as the first of these servers that answers sees it; None if none does."""
    for server in servers:
        with contextlib.suppress(HostError):
            return ask_cluster_state(cluster, server)
    return None


def find_unlisted_nodes(cluster: RemoteCluster, servers: Sequence[Target]) -> dict[str, str]:
    """Return the role of each live node that is missing from machines.txt, by name."""
    state = known_state(cluster, servers)
    unlisted = state.unlisted(cluster.machines) if state else ()
    return {node.name[:64]: node.role for node in unlisted if node.state != "missing"}


def describe_unlisted(cluster: RemoteCluster, names: Iterable[str], outcome: str) -> str:
    add = shell_command("nodeagent", "add", cluster.directory.path, "NAME", "LOGIN")
    machines_file = cluster.directory.machines_file
    return f"{', '.join(names)}: not in {machines_file}, and {outcome}; to list a node: {add}"


def lacks_majority(machines: Iterable[Target], answering: Collection[Target]) -> bool:
    """Whether too few of the servers among `machines` are answering for a quorum."""
    servers = [machine for machine in machines if machine.role == "server"]
    return 2 * sum(server in answering for server in servers) <= len(servers)


def _has_state(state: ClusterStatus, machine: Target, state_name: str) -> bool:
    node = state.node_of(machine)
    return node is not None and node.state == state_name


class ClusterStatusReader:
    """Polls the status of all nodes, and keeps using the same machine as long as it answers."""

    def __init__(self, cluster: RemoteCluster) -> None:
        self._cluster = cluster
        self._machines = servers_first(cluster.machines)  # the one that has answered is first
        self._error: NoMachineAnswers | None = None  # of the last `read`

    def read(self) -> JsonObject:
        """Return the status in a node's format. If no machine answers, it has only the reason."""
        try:
            machine, state = first_answer(partial(ask_cluster_state, self._cluster), self._machines)
        except NoMachineAnswers as error:
            self._error = error
            state = ClusterStatus(f"{error.cause}: {'; '.join(map(str, error.advice.details))}")
        else:
            self._error = None
            self._machines.sort(key=lambda each: (each != machine, each.role != "server"))
            state = self._with_unknown_machines(state)
            if machine.role != "server":
                source = f"no server has answered in time, so this is what {machine.name} reports"
                state = replace(state, message=f"{state.message}; {source}")
        return {"schema_version": SCHEMA_VERSION, **json_records.to_json(state)}

    def _with_unknown_machines(self, state: ClusterStatus) -> ClusterStatus:
        """Add the listed machines that the cluster does not know, as missing nodes."""
        unknown = [machine for machine in self._cluster.machines if state.node_of(machine) is None]
        if not unknown:
            return state
        message = f"listed in {self._cluster.directory.machines_file}, but not in the cluster"
        nodes = [
            ClusterMember(
                name=each.name,
                address=each.address,
                role=each.role,
                state="missing",
                message=message,
            )
            for each in unknown
        ]
        names = ", ".join(machine.name for machine in unknown)
        summary = f"listed, but not in the cluster: {names}; otherwise {state.message}"
        return replace(state, message=summary, nodes=(*state.nodes, *nodes))

    def text(self, status: JsonObject, columns: int) -> str:
        """Return the result of the last `read` for a terminal `columns` wide."""
        directory = str(self._cluster.directory.path)
        if self._error is not None:
            lines = [f"{self._error.cause}:"]
            for line in map(str, self._error.advice.details):
                lines += [f"  {part}" for part in wrap_paragraph(line, columns - 2)]
            answering = [
                each for each, e in self._error.errors.items() if isinstance(e, RemoteCommandFailed)
            ]
            if answering and lacks_majority(self._cluster.machines, answering):
                has_server = any(each.role == "server" for each in answering)
                advice = cluster_table.lost_quorum_advice(directory, has_server=has_server)
                lines += wrap_paragraph(advice, columns)
            return _join_lines(lines)
        machine = self._machines[0]
        table = cluster_table.format_table(
            status,
            columns,
            services_command=machine.login.command_line("nodeagent services"),
            read_on=machine.name,
            directory=directory,
            diagnose_command=shell_command("nodeagent", "diagnose", self._cluster.directory.path),
        )
        if all(node["state"] == "ready" for node in status["nodes"]):
            return table
        diagnose = shell_command("nodeagent", "diagnose", self._cluster.directory.path)
        advice = f"to find the cause: {diagnose}"
        return _join_lines([table, *wrap_paragraph(advice, columns)])


class NodeStatusReader:
    """Reads the status of one node.

    If the machine does not answer, `read` raises HostError. With `keeps_trying` it returns None
    instead, because the machine may be rebooting.
    """

    def __init__(
        self, cluster: RemoteCluster, machine: Target, *, keeps_trying: bool, with_all_steps: bool
    ) -> None:
        self._cluster = cluster
        self._machine = machine
        self._keeps_trying = keeps_trying
        self._with_all_steps = with_all_steps
        self._error = ""  # of the last `read`

    def read(self) -> JsonObject | None:
        self._error = ""
        try:
            return query_json(
                self._cluster, self._machine, ("status",), _valid_node_status, timeout_s=TIMEOUT_S
            )
        except HostError as error:
            if not self._keeps_trying:
                raise
            self._error = str(error)
            return None

    def message(self, status: JsonObject | None) -> str:
        return self._error or status_line(status)

    def text(self, status: JsonObject | None, columns: int) -> str:
        """Return the result of the last `read` for a terminal `columns` wide."""
        if self._error:
            return _join_lines(wrap_paragraph(self._error, columns))
        text = status_text(
            status,
            columns,
            fix_columns=fix_columns(),
            with_all_steps=self._with_all_steps,
        )
        if status is not None and status["state"] == "ready" and status["is_running"]:
            return text
        machine = self._machine
        notice = f"any command above is to be run on {machine.name}: {machine.login.command_line()}"
        return text + _join_lines(wrap_paragraph(notice, columns))


def _valid_node_status(status: Any) -> JsonObject | None:
    """Return what `status --json` has printed; raises if it has another shape."""
    if status is None:
        return None
    if not isinstance(status["state"], str):
        raise TypeError("state is not a string")
    status_text(status, columns=80, with_all_steps=True)
    return dict(status)


def _join_lines(lines: Sequence[str]) -> str:
    return "\n".join(lines) + "\n"
