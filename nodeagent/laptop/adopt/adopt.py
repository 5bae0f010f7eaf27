"""Adopts a running Swarm over SSH, applies the Engine options to it, or undoes the adoption.

As with `bootstrap`, the remaining work is derived from what each machine reports, so running the
command again resumes it after an interruption. It creates the same cluster directory, too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.advice import Say
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, LoginError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.laptop import encryption
from nodeagent.laptop.adopt import on_node
from nodeagent.laptop.adopt.on_node import SwarmMachineFacts
from nodeagent.laptop.adopt.survey import (
    AdoptionCandidate,
    AdoptionSurvey,
    default_cluster,
    validated,
)
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.bootstrap.bootstrap import Bootstrap
from nodeagent.laptop.bootstrap.next_steps import print_next_steps
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.directory import records, renewal
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.plan import PLAN_ENDING
from nodeagent.laptop.ssh import identity_on_node
from nodeagent.laptop.ssh.parallel import in_parallel
from nodeagent.laptop.ssh.probe import Probe, agent_ports
from nodeagent.laptop.user_data import StagedFile, with_setting
from nodeagent.laptop.volumes import pinning
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_node import OldPython
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.terminal import confirm
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.swarm_records import Adoption
from nodeagent.shared.volumes.pin_plan import PinPlan
from nodeagent.spec import spec
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Spec

NODE_TIMEOUT_S = 1500.0  # for one node to be drained, to restart its Engine and to be ready
Answer = SwarmMachineFacts | LoginError | OldPython


@frozen_dataclass
class Adopter:
    """Adopts the machines of one Swarm, applies their options, or releases them again."""

    ssh: Bootstrap
    name: str  # the cluster's
    print_paragraph: Say

    # -- Inspection

    def survey(
        self, given_targets: Sequence[Target], *, finds_others: bool = True
    ) -> AdoptionSurvey:
        """Inspect these machines and, with `finds_others`, all other nodes of their Swarm.

        The other nodes are reached at their Swarm addresses, with the user name of the first
        machine. Raises RefusedError if these machines are not all in one Swarm, or if none of them
        is a manager.
        """
        self.ssh.shell.add_targets(given_targets)
        answers = in_parallel(self._inspect, given_targets)
        by_id: dict[str, tuple[Target, SwarmMachineFacts]] = {}
        for target, answer in zip(given_targets, answers, strict=True):
            if isinstance(answer, SwarmMachineFacts):
                by_id[answer.node_id] = (target, answer)
        manager = _find_manager(given_targets, answers)
        listed = {node.id for node in manager.nodes}
        for target, inspected in by_id.values():
            if inspected.node_id not in listed:
                raise RefusedError(
                    f"{target.name} is not in Swarm {manager.swarm_id} (its Engine says: "
                    f"{inspected.state or 'nothing'}): take it out of the list, or fix that"
                )
        left_out = {node.id: node.state for node in manager.nodes if node.id not in by_id}
        # Not only those that are ready: after its restart, a manager lists all others as unknown.
        others = [
            node for node in manager.nodes if node.id in left_out and node.state != swarm_nodes.DOWN
        ]
        if not finds_others:
            others = []
        logins = [_login_target(node, given_targets[0]) for node in others]
        self.ssh.shell.add_targets(
            each for each in logins if machine_list.LOGIN.fullmatch(each.ssh)
        )
        found = in_parallel(self._inspect, logins)
        for node, login, answer in zip(others, logins, found, strict=True):
            if isinstance(answer, SwarmMachineFacts) and answer.node_id == node.id:
                by_id[node.id] = (login, answer)
                del left_out[node.id]
            else:
                left_out[node.id] = f"not reached at {login.ssh}; name its login in a list"
        members = [
            _make_candidate(*by_id[node.id], node) for node in manager.nodes if node.id in by_id
        ]
        members.sort(key=lambda member: (not member.is_server, member.name))
        too_old = {one_line(str(each)) for each in answers + found if isinstance(each, OldPython)}
        return AdoptionSurvey(manager, members, left_out, sorted(too_old))

    def _inspect(self, target: Target) -> Answer:
        # The address may come from a manager, which can report anything.
        if not machine_list.LOGIN.fullmatch(target.ssh):
            return LoginError("log in to", target.name, "it has no address")
        node = self.ssh.shell.node(target)
        try:
            return validated(node.call(on_node.swarm_member))
        except (LoginError, OldPython) as error:
            return error
        except ValueError as error:
            raise node.failure(f"unclear answer: {error}") from error

    # -- Adoption

    def adopt(
        self, survey: AdoptionSurvey, find_program: Callable[[str], Path], *, is_plan: bool
    ) -> None:
        """Report the findings and the plan, and carry it out unless `is_plan`.

        Raises RefusedError before anything is changed, and HostError.
        """
        survey.check()
        processor = survey.servers[0].facts.processor
        for member in survey.new_members:
            if member.facts.processor != processor:
                raise RefusedError(
                    f"{member.name} has a different architecture ({member.facts.processor}) from "
                    f"{survey.servers[0].name}, and all machines get the same binary: take it "
                    "out of the Swarm, or adopt each machine by hand"
                )
        all_targets = tuple(member.target for member in survey.members)
        request = BootstrapRequest(self.name, all_targets, find_program)
        running = [server.target for server in survey.servers if server.facts.is_installed]
        cluster = None if running else self._new_cluster(survey, request)
        pins = self._plan_pins(survey)
        for paragraph in survey.describe(cluster, pins.lines):
            self.print_paragraph(paragraph)
        if is_plan:
            self.ssh.say(PLAN_ENDING)
            return

        pinning.ensure(self.ssh, survey.servers[0].target, pins.pins, self.ssh.clock)
        targets = [member.target for member in survey.new_members]
        if cluster is None:
            staged = self.ssh.node_files.from_server(running[0], targets)
        else:
            staged = self.ssh.node_files.for_first_nodes(request, targets, cluster, processor)
        # Servers become ready only together, because they need a quorum.
        for group in (survey.servers, *([each] for each in survey.members if not each.is_server)):
            for member in group:
                if not member.facts.is_installed:
                    files = _files_to_install(survey, member, staged[member.target.role])
                    self.ssh.installer.install(member.target, files)
            self.ssh.watcher.wait_ready([member.target for member in group])
        self.ssh.write_user_data(request.servers[0])
        self._write_directory(all_targets, request.servers[0])
        self.ssh.say("The nodes are ready.")
        print_next_steps(self.ssh.directory, self.ssh.say)

    def _plan_pins(self, survey: AdoptionSurvey) -> PinPlan:
        if not survey.manager.services:
            return PinPlan()
        swarm = pinning.list_swarm(self.ssh, survey.servers[0].target)
        machines = {member.swarm_node.name: member.target for member in survey.members}
        return pinning.plan(self.ssh, swarm, machines)

    def _write_directory(self, nodes: Sequence[Target], server: Target) -> None:
        """Write cluster.yaml from this server's spec, and add the nodes to the list."""
        text = self.ssh.shell.node(server).call(identity_on_node.identity).spec
        servers_spec = spec.parse(text, f"{server.name}:{paths.SPEC}", Spec)
        records.complete_directory(self.ssh.directory, servers_spec, nodes)
        listed = self.ssh.directory.machines()
        names = {machine.name for machine in listed}
        new_nodes = [node for node in nodes if node.name not in names]
        self.ssh.directory.write_machines([*listed, *new_nodes])

    def _new_cluster(self, survey: AdoptionSurvey, request: BootstrapRequest) -> Cluster:
        """Return the cluster's settings: the user's cluster.yaml, completed with what was found."""
        defaults = default_cluster(survey, self.name)
        cluster = self.ssh.new_settings(request).complete(defaults)
        if cluster.consul.port_offset is None:  # even if the file has other `consul` keys
            consul = replace(cluster.consul, port_offset=defaults.consul.port_offset)
            cluster = replace(cluster, consul=consul)
        if cluster.ports.is_cluster_closed:  # the first node would cut off those that follow
            raise RefusedError(
                f"take ports.cluster out of {self.name}/cluster.yaml, and once all are "
                f"adopted, put it back and run `{shell_command('nodeagent', 'push', self.name)}`"
            )
        self._check_ports(survey, cluster)
        return cluster

    def _check_ports(self, survey: AdoptionSurvey, cluster: Cluster) -> None:
        """Raise RefusedError if Consul's ports are in use, or blocked between the nodes."""
        for member in survey.new_members:
            if not member.facts.is_node:
                location = f"{self.name}/cluster.yaml"
                preflight.check_consul_ports(member.name, member.facts.ports, cluster, location)
        probe = Probe(
            self.ssh.shell,
            self.ssh.clock,
            [member.target for member in survey.members],
            agent_ports(cluster),
            nodes=[member.name for member in survey.members if member.facts.is_node],
            filtered=[
                each.name for each in survey.members if each.facts.has_ufw or each.facts.is_node
            ],
        )
        for line in probe.run():
            self.print_paragraph(line)

    # -- Applying options, and undoing

    def apply_options(self, survey: AdoptionSurvey) -> None:
        """Apply the spec's options to the adopted nodes, one node at a time."""
        for member in self._adopted_members(survey):
            self._run_on_member(member, "give it its options", on_node.apply_options)
        self.print_paragraph(survey.describe_applied_options())

    def ask_and_undo_adoption(self, survey: AdoptionSurvey, *, is_confirmed: bool) -> None:
        names = ", ".join(member.name for member in survey.members if member.facts.is_adopted)
        if names:
            question = f"Remove nodeagent, Consul's data and the backups from {names}?"
            confirm(question, is_confirmed=is_confirmed)
        self.undo_adoption(survey)
        self.print_paragraph(survey.describe_removal())

    def undo_adoption(self, survey: AdoptionSurvey) -> None:
        """Restore every node's original options while the cluster runs, then remove nodeagent."""
        installed_names = [each.name for each in survey.members if each.facts.is_installed]
        others = set(installed_names) - {member.name for member in self._adopted_members(survey)}
        if others:
            raise RefusedError(
                f"{', '.join(sorted(others))} joined later: first run nodeagent leave there"
            )
        adopted = [member.target for member in self._adopted_members(survey)]
        ssh = self.ssh
        encryption.check_is_off(ssh.directory)
        refuse_services_in_store(survey.manager.services_in_store)
        for notice in renewal.save_before_reset(ssh.directory, ssh.shell, adopted, ssh.pki):
            ssh.say(notice)
        for member in self._adopted_members(survey):
            self._run_on_member(member, "restore its original options", on_node.restore_options)
        for member in self._adopted_members(survey):
            self._run_on_member(member, "remove nodeagent", on_node.undo_installation)
        for member in survey.members:
            if not member.facts.is_adopted:
                ssh.shell.node(member.target, operation="continue on").call(on_node.remove_upload)

    def _adopted_members(self, survey: AdoptionSurvey) -> list[AdoptionCandidate]:
        """Return the adopted nodes of this cluster: workers first, the Swarm's leader last."""
        members = [each for each in survey.members if each.facts.is_adopted]
        return sorted(members, key=lambda each: (each.is_server, each.swarm_node.is_leader))

    def _run_on_member(
        self, member: AdoptionCandidate, action: str, function: Callable[[], RemoteResult]
    ) -> None:
        self.ssh.say(Progress.of(member.name, action))
        node = self.ssh.shell.node(member.target, timeout_s=NODE_TIMEOUT_S)
        try:
            node.check(node.call(function))
        except HostError as error:
            raise HostError("continue on", member.name, error.cause) from error


def refuse_services_in_store(services: Sequence[str]) -> None:
    """Raise RefusedError for these services of a Swarm that is to keep running."""
    if services:
        raise RefusedError(
            "these services would lose the images or directories that nodeagent keeps for them: "
            f"{one_line(', '.join(sorted(services)))}. First deploy them with images from a "
            "registry that contain those files, or remove them"
        )


def _find_manager(given_targets: Sequence[Target], answers: Sequence[Answer]) -> SwarmMachineFacts:
    """Return a manager that has a leader; raises HostError or RefusedError without one."""
    for answer in answers:
        if isinstance(answer, SwarmMachineFacts) and answer.nodes:
            return answer
    for target, answer in zip(given_targets, answers, strict=True):
        if isinstance(answer, HostError):
            raise answer
        if answer.state == "locked":
            raise RefusedError(f"the Swarm is locked on {target.name}:", "docker swarm unlock")
    names = ", ".join(target.name for target in given_targets)
    raise RefusedError(f"`docker node ls` fails on {names}: name a manager that has a quorum")


def _login_target(node: SwarmNode, model: Target) -> Target:
    """Return a node of the Swarm, to log in to with the user name and the port of `model`."""
    user, at, _ = model.ssh.rpartition("@")
    port = "" if model.login.port is None else f":{model.login.port}"
    return Target(node.name, f"{user}{at}{node.address}{port}", node.address, "worker")


def _make_candidate(
    target: Target, inspected: SwarmMachineFacts, entry: SwarmNode
) -> AdoptionCandidate:
    """Return the machine with its role and its cluster address.

    That address is the one named in the list, or else the node's address in the Swarm.
    """
    address = target.address
    own_addresses = inspected.addresses
    prefers_swarm_address = entry.address in own_addresses or address not in own_addresses
    if prefers_swarm_address and not target.has_separate_address:
        address = entry.address
    target = replace(target, name=inspected.name, address=address, role="worker")
    if entry.role == "manager":
        target = replace(target, role="server")
    return AdoptionCandidate(target, inspected, entry)


def _files_to_install(
    survey: AdoptionSurvey, member: AdoptionCandidate, staged: Sequence[StagedFile]
) -> list[StagedFile]:
    """Return the files for a new machine, with its adoption record first."""
    address = member.target.address
    record = Adoption(member.swarm_node.id, address).dump()
    if not _is_address_unambiguous(survey, member):
        staged = with_setting(staged, "address", address)
    return [StagedFile(str(paths.ADOPTED), 0o600, record), *staged]


def _is_address_unambiguous(survey: AdoptionSurvey, member: AdoptionCandidate) -> bool:
    """Whether the cluster's network selects exactly one of this machine's addresses."""
    networks = Counter(member.facts.addresses.values())
    return survey.is_in_one_network and networks[member.facts.addresses[member.target.address]] == 1
