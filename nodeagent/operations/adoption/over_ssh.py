"""Adoption from the owner's computer, over SSH.

As with `bootstrap`, nothing is recorded here: each machine says what it is, so the same command
goes on after a break.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import yaml

from nodeagent import paths
from nodeagent.errors import HostError, NotReached, RefusedError
from nodeagent.machine.model import SwarmNode
from nodeagent.operations.adoption import inspect_machine
from nodeagent.operations.adoption.assess_swarm import CONSULS_PORTS, Member, Survey
from nodeagent.operations.adoption.inspect_machine import Found
from nodeagent.operations.provision import cloud_config, machine_list, preflight
from nodeagent.operations.provision.bootstrap import Bootstrap, Order
from nodeagent.operations.provision.cloud_config import StagedFile
from nodeagent.operations.provision.machine_list import Target
from nodeagent.spec.spec import Cluster
from nodeagent.steps.node.adoption import Adoption
from nodeagent.steps.swarm import swarm_nodes

NODE_S = 1500.0  # for one node to be drained, to restart its Engine and to be ready


@dataclass(frozen=True)
class Adopter:
    """Works on the machines of one Swarm."""

    ssh: Bootstrap
    name: str  # the cluster's
    tell: Callable[[str], None]  # gets a paragraph

    # -- what is there

    def survey(self, given: Sequence[Target]) -> Survey:
        """Look at these machines, and at all others that their Swarm lists.

        Those are logged in to as the first one is, at their addresses in the Swarm. Raises
        RefusedError where these are not of one Swarm, or none is a manager of it.
        """
        answers = self.ssh.at_once(self._look, given)
        by_id: dict[str, tuple[Target, Found]] = {}
        for target, answer in zip(given, answers, strict=True):
            if isinstance(answer, Found):
                by_id[answer.node_id] = (target, answer)
        manager = _manager(given, answers)
        listed = {node.id for node in manager.nodes}
        for target, found in by_id.values():
            if found.node_id not in listed:
                raise RefusedError(
                    f"{target.name} is not in Swarm {manager.swarm_id} (its Engine says: "
                    f"{found.state or 'nothing'}): take it out of the list, or mend that"
                )
        left_out = {node.id: node.state for node in manager.nodes if node.id not in by_id}
        others = [node for node in manager.nodes if left_out.get(node.id) == swarm_nodes.READY]
        user, at, _ = given[0].ssh.rpartition("@")
        logins = [_target(node, f"{user}{at}") for node in others]
        for node, login, answer in zip(
            others, logins, self.ssh.at_once(self._look, logins), strict=True
        ):
            if isinstance(answer, Found) and answer.node_id == node.id:
                by_id[node.id] = (login, answer)
                del left_out[node.id]
            else:
                left_out[node.id] = f"not reached at {login.ssh}; name its login in a list"
        members = [_member(*by_id[node.id], node) for node in manager.nodes if node.id in by_id]
        members.sort(key=lambda member: (not member.is_server, member.name))
        return Survey(manager, members, left_out)

    def _look(self, target: Target) -> Found | NotReached:
        if not machine_list.LOGIN.fullmatch(target.ssh):  # a manager may say anything
            return NotReached("log in to", target.name, "it has no address")
        try:
            files = (str(paths.CLOUD_INIT_SCRIPT), str(paths.ADOPTED))
            return inspect_machine.read(
                target.ssh, self.ssh.ask(target, inspect_machine.LOOK, *files)
            )
        except NotReached as error:
            return error

    # -- bringing them in

    def adopt(self, survey: Survey, program: Path, *, is_plan: bool) -> list[Path]:
        """Say what is found and will be done, and do it; return the files with user-data.

        Raises RefusedError with nothing changed, and HostError.
        """
        survey.check(self.name)
        for member in survey.new_members:
            preflight.check_processor(member.name, member.found.processor, program)
        order = Order(self.name, tuple(member.target for member in survey.members), program)
        running = [server.target for server in survey.servers if server.found.is_node]
        cluster = None if running else self._cluster(survey, order)
        for paragraph in survey.paragraphs(cluster):
            self.tell(paragraph)
        if is_plan:
            return []

        targets = [member.target for member in survey.new_members]
        if cluster is None:
            staged = self.ssh.files_from(running[0], targets)
        else:
            staged = self.ssh.first_files(order, targets, cluster)
        # Servers are ready only together.
        for group in (survey.servers, *([each] for each in survey.members if not each.is_server)):
            for member in group:
                if not member.found.is_node:
                    files = _files(survey, member, staged[member.target.role])
                    self.ssh.install(member.target, files)
            for member in group:
                self.ssh.wait_ready(member.target)
        return self.ssh.write_user_data(order)

    def _cluster(self, survey: Survey, order: Order) -> Cluster:
        """Return the cluster as its owner's file says, and else as it was found."""
        found = survey.cluster(self.name)
        cluster = self.ssh.cluster(order, found)
        if cluster.consul.port_offset is None:  # also where the file says more of Consul
            consul = replace(cluster.consul, port_offset=found.consul.port_offset)
            cluster = replace(cluster, consul=consul)
        if cluster.ports.is_cluster_closed:  # the first node would cut off those that follow
            raise RefusedError(
                f"take ports.cluster out of {self.name}/cluster.yaml, and write it into "
                f"{paths.SPEC} of each node once all are adopted"
            )
        self._check_ports(survey, cluster)
        return cluster

    def _check_ports(self, survey: Survey, cluster: Cluster) -> None:
        """Raise RefusedError where Consul could not listen, or a node would not reach a server."""
        offset = cluster.consul.port_offset or 0
        for member in survey.new_members:
            taken = member.found.ports.intersection(port + offset for port in CONSULS_PORTS)
            if taken and not member.found.cluster:
                raise RefusedError(
                    f"port {min(taken)} is taken on {member.name}: give consul.port_offset in "
                    f"{self.name}/cluster.yaml, such as 1000"
                )
        ports = [port + offset for port in CONSULS_PORTS[:2]] + [paths.FILES_PORT]
        # Where ufw is on, the installation opens them.
        addresses = [each.target.address for each in survey.servers if not each.found.has_ufw]
        places = [f"{address}:{port}" for address in addresses for port in ports]

        def probe(target: Target) -> set[str]:
            return set(self.ssh.ask(target, inspect_machine.PROBE, *places).split()).intersection(
                places
            )

        targets = [member.target for member in survey.members]
        for target, closed in zip(targets, self.ssh.at_once(probe, targets), strict=True):
            if closed:
                raise RefusedError(
                    f"{target.name} does not reach {min(closed)}: let TCP "
                    f"{', '.join(map(str, ports))} and UDP {ports[1]} pass between the nodes"
                )

    # -- and later

    def give_options(self, survey: Survey) -> None:
        """Have one node after another take what its spec says."""
        for member in self._adopted(survey):
            self._run(member, "give it its options", "nodeagent adopt --options")

    def give_back(self, survey: Survey) -> None:
        """Have all nodes as they were found, while there is a cluster; then remove nodeagent."""
        made = [each.name for each in survey.members if each.found.is_node]
        others = set(made) - {member.name for member in self._adopted(survey)}
        if others:
            raise RefusedError(
                f"{', '.join(sorted(others))} joined later: there, nodeagent leave comes first"
            )
        for member in self._adopted(survey):
            self._run(member, "take its options back", _IF_THERE + "nodeagent adopt --as-found")
        for member in self._adopted(survey):
            self._run(member, "remove nodeagent", _RESET)

    def _adopted(self, survey: Survey) -> list[Member]:
        """Return the adopted nodes of this cluster: workers first, the Swarm's leader last."""
        members = [each for each in survey.members if each.found.is_adopted]
        for member in members:
            if member.found.cluster not in ("", self.name):
                raise RefusedError(f"{member.name} is a node of cluster {member.found.cluster}")
        return sorted(members, key=lambda each: (each.is_server, each.entry.is_leader))

    def _run(self, member: Member, what: str, script: str) -> None:
        self.ssh.say(f"{member.name}: {what}")
        try:
            self.ssh.shell.run(member.target.ssh, script, timeout_s=NODE_S)
        except HostError as error:
            raise HostError("go on with", member.name, error.cause) from error


_IF_THERE = f"[ ! -e {paths.IDENTITY} ] || "
# An installation that was broken off may have left nothing but what it was to begin with.
_RESET = f"""
if [ -x {paths.LAUNCHER} ]; then exec {paths.LAUNCHER} reset --drop-secrets; fi
rm -rf {paths.CLOUD_INIT_SCRIPT} {paths.PROGRAM} {paths.ADOPTED}
rmdir {paths.STATE} 2>/dev/null || :
"""


def _manager(given: Sequence[Target], answers: Sequence[Found | NotReached]) -> Found:
    """Return a manager that has a leader; raises NotReached or RefusedError without one."""
    for answer in answers:
        if isinstance(answer, Found) and answer.nodes:
            return answer
    for target, answer in zip(given, answers, strict=True):
        if isinstance(answer, NotReached):
            raise answer
        if answer.state == "locked":
            raise RefusedError(f"the Swarm is locked on {target.name}: docker swarm unlock")
    names = ", ".join(target.name for target in given)
    raise RefusedError(f"`docker node ls` fails on {names}: name a manager that has a quorum")


def _target(node: SwarmNode, user: str) -> Target:
    return Target(node.name, f"{user}{node.address}", node.address, "worker")


def _member(target: Target, found: Found, entry: SwarmNode) -> Member:
    """Its cluster address is the one that was named, or else the one that it has in the Swarm."""
    is_named = target.address != target.ssh.rpartition("@")[2]
    address = target.address
    if not is_named and (entry.address in found.addresses or address not in found.addresses):
        address = entry.address
    target = replace(target, name=found.name, address=address, role="worker")
    if entry.role == "manager":
        target = replace(target, role="server")
    return Member(target, found, entry)


def _files(survey: Survey, member: Member, staged: Sequence[StagedFile]) -> list[StagedFile]:
    """Return what a new machine gets, with the record of its adoption before all else."""
    address = member.target.address
    record = Adoption(member.entry.id, address).dump()
    files = [StagedFile(str(paths.ADOPTED), 0o600, record)]
    for file in staged:
        if file.path == str(cloud_config.STAGE / "node.yaml") and not _is_plain(survey, member):
            node: Mapping[str, object] = {**yaml.safe_load(file.text), "address": address}
            files.append(replace(file, text=yaml.safe_dump(node, sort_keys=False)))
        else:
            files.append(file)
    return files


def _is_plain(survey: Survey, member: Member) -> bool:
    """Whether the cluster's network says which of its addresses is meant."""
    networks = Counter(member.found.addresses.values())
    return survey.is_in_one_network and networks[member.found.addresses[member.target.address]] == 1
