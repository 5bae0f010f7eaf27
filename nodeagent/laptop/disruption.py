"""Checks from the user's computer whether nodes may be drained, restarted or removed now.

It reads the state directly from Docker and Consul, and applies the agent's rule
(`shared/disruption.py`) locally. It therefore protects nodes of every release.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh import on_node
from nodeagent.laptop.ssh.cluster import RemoteCluster, ShellAccess
from nodeagent.laptop.ssh.swarm_report import SwarmReport
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.machine.volumes.new_files import has_new_file
from nodeagent.shared import disruption
from nodeagent.shared.disruption import FORCE_ADVICE, ClusterView, Disruption
from nodeagent.shared.records.volume_records import AnonymousVolume
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.anonymous import find_written
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.shared.volumes.mounts import SharedStorage

_SEARCH_TIMEOUT_S = 30.0  # for one volume


def check(
    cluster: RemoteCluster, planned: Sequence[tuple[Target, Disruption]], *, is_forced: bool
) -> bool:
    """Raise RefusedError, with the fix, if one of these disruptions must not happen now.

    Each disruption is judged on its own, so call this again before each one. Returns False if the
    services could not be checked, because no manager answers. Raises HostError if no server does.
    """
    if not planned:
        return True
    report = ask_servers(cluster, cluster.servers)
    swarm = report.listing
    alive = report.alive_members
    names = {machine: _node_name(machine, alive, swarm.nodes) for machine, _ in planned}

    stopped = {names[machine] for machine, kind in planned if kind in disruption.ENDS_TASKS}
    machines = {_node_name(each, alive, swarm.nodes): each for each in (*cluster.machines, *names)}
    view = ClusterView.of(
        voters=report.voters,
        alive=alive,
        nodes=swarm.nodes,
        local_data=() if is_forced else _find_data(cluster, swarm, stopped, machines),
    )
    named = [(names[machine], each) for machine, each in planned]
    _refuse(view, named, str(cluster.directory.path), is_forced=is_forced)
    return bool(swarm.nodes)


def _refuse(
    view: ClusterView, planned: Sequence[tuple[str, Disruption]], directory: str, *, is_forced: bool
) -> None:
    """Raise RefusedError for the first quorum at risk, or else for all services together."""
    objections = [disruption.objection(view, *each, is_forced=is_forced) for each in planned]
    at_risk: list[LocalData] = []
    for objection in filter(None, objections):
        if not objection.local_data:
            raise RefusedError(objection.describe(FORCE_ADVICE))
        at_risk += objection.local_data
    if objection_to_all := disruption.data_objection(list(dict.fromkeys(at_risk)), view.local_data):
        raise RefusedError(objection_to_all.describe(FORCE_ADVICE, directory))


def ask_servers(cluster: RemoteCluster, servers: Sequence[Target]) -> SwarmReport:
    """Ask one server after another, until both Consul and the Swarm have answered."""
    reports = []
    failure = HostError("ask", "the cluster", "it has no server")
    for server in servers:
        try:
            reports.append(cluster.shell.node(server).call(on_node.cluster_state))
        except HostError as error:
            failure = error
            continue
        if reports[-1].peers and reports[-1].nodes:
            break
    if not reports:
        raise failure
    of_consul = max(reports, key=lambda report: bool(report.peers))
    of_swarm = max(reports, key=lambda report: bool(report.nodes))
    return SwarmReport(**vars(replace(of_swarm, peers=of_consul.peers, members=of_consul.members)))


def _node_name(machine: Target, alive: dict[str, str], nodes: Sequence[SwarmNode]) -> str:
    """Return a machine's name in the cluster, which may differ from its name in machines.txt."""
    addresses = {node.name: node.address for node in nodes if node.state == "ready"} | alive
    at_its_address = [name for name, address in addresses.items() if address == machine.address]
    listed_name = short_hostname(machine.name)
    return at_its_address[0] if at_its_address and listed_name not in addresses else listed_name


def _find_data(
    cluster: RemoteCluster, swarm: SwarmListing, stopped: set[str], machines: Mapping[str, Target]
) -> list[LocalData]:
    """Return the data that is at risk, after asking the nodes whose tasks would be stopped."""
    shared: dict[str, SharedStorage] = {}
    anonymous: dict[str, Sequence[AnonymousVolume]] = {}

    def ask(names: set[str]) -> None:
        asked = {machines[name]: name for name in sorted(names & machines.keys() - shared.keys())}
        answers = cluster.on_each(lambda machine: read_data(cluster, machine), list(asked))
        for machine, answer in answers.items():
            if not isinstance(answer, HostError):  # otherwise all its data counts as local
                shared[asked[machine]], anonymous[asked[machine]] = answer

    ask({node.name for node in swarm.nodes if node.state == "ready"} & stopped)
    # The advice for such a service has to cover its tasks on the other nodes too.
    services = {each.service for each in disruption.find_anonymous_data(swarm, anonymous)}
    ask({node.name for name in services for node in swarm.nodes_of(swarm.by_name[name])})
    return [
        *disruption.find_local_data(swarm, shared),
        *disruption.find_anonymous_data(swarm, anonymous),
        *disruption.find_stopped_data(swarm, anonymous),
    ]


def read_data(
    cluster: ShellAccess, machine: Target
) -> tuple[SharedStorage, Sequence[AnonymousVolume]]:
    """Return a machine's shared storage, and its anonymous volumes with data; raises HostError."""
    node = cluster.shell.node(machine)

    def search(command: Sequence[str]) -> bool:
        try:
            return node.call(has_new_file, command, _SEARCH_TIMEOUT_S)
        except HostError:
            return True  # it may have data

    report = node.call(on_node.storage)
    try:
        volumes = {each.name: each for each in map(Volume, report.volumes)}
        written = find_written(map(ListedContainer, report.containers), volumes, search)
        return SharedStorage.find(report.mounts, report.volumes), written
    except (KeyError, TypeError, AttributeError) as error:
        raise HostError("inspect", machine.name, "unclear answer") from error
