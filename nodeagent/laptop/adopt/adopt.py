"""Adopts a Swarm from the owner's computer, over SSH.

As with `bootstrap`, what is left to do follows from what each machine reports, so the same command
continues after an interruption. The owner gets the same directory, too.
"""

from __future__ import annotations

import ipaddress
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, LoginError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.port_numbers import DNS_ADDRESS
from nodeagent.core.progress import Progress
from nodeagent.laptop import encryption, user_data
from nodeagent.laptop.adopt import on_node
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.bootstrap.bootstrap import Bootstrap, BootstrapRequest, print_next_steps
from nodeagent.laptop.bootstrap.preflight import CONSUL_PORTS
from nodeagent.laptop.directory import records, renewal
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.plan import PLAN_ENDING
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S, in_parallel
from nodeagent.laptop.ssh.probe import Probe, agent_ports
from nodeagent.laptop.user_data import StagedFile
from nodeagent.machine.docker.dockerd import MIN_ENGINE_VERSION, major_minor
from nodeagent.machine.docker.responses import parse_swarm_node
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.release.release_file import python_problem
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.terminal import confirm
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.swarm_records import Adoption
from nodeagent.spec import daemon_json, spec
from nodeagent.spec.keys import MAX_SERVERS, NEW_CONSUL_IMAGE, Cluster, Consul, Swarm
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import NODE_NAME_PATTERN

NODE_TIMEOUT_S = 1500.0  # for one node to be drained, to restart its Engine and to be ready


@frozen_dataclass
class Adopter:
    """Adopts the machines of one Swarm, applies their options, or releases them again."""

    ssh: Bootstrap
    name: str  # the cluster's
    print_paragraph: Callable[[str], None]

    # -- inspection

    def survey(self, given_targets: Sequence[Target], *, finds_others: bool = True) -> SwarmSurvey:
        """Inspect these machines and, if it `finds_others`, all that their Swarm lists.

        The others are reached at their Swarm addresses, with the user name of the first machine.
        Raises RefusedError if these machines are not all in one Swarm, or none of them is a
        manager.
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
        for node, login, answer in zip(
            others, logins, in_parallel(self._inspect, logins), strict=True
        ):
            if isinstance(answer, SwarmMachineFacts) and answer.node_id == node.id:
                by_id[node.id] = (login, answer)
                del left_out[node.id]
            else:
                left_out[node.id] = f"not reached at {login.ssh}; name its login in a list"
        members = [
            _make_candidate(*by_id[node.id], node) for node in manager.nodes if node.id in by_id
        ]
        members.sort(key=lambda member: (not member.is_server, member.name))
        return SwarmSurvey(manager, members, left_out)

    def _inspect(self, target: Target) -> SwarmMachineFacts | LoginError:
        # The address may come from a manager, which can report anything.
        if not machine_list.LOGIN.fullmatch(target.ssh):
            return LoginError("log in to", target.name, "it has no address")
        try:
            return parse_facts(target.ssh, self.ssh.installer.ask(target, INSPECT_SCRIPT))
        except LoginError as error:
            return error

    # -- adoption

    def adopt(
        self, survey: SwarmSurvey, find_program: Callable[[str], Path], *, is_plan: bool
    ) -> None:
        """Report the findings and the plan, and carry it out unless `is_plan`.

        Raises RefusedError before anything is changed, and HostError.
        """
        survey.check()
        processor = survey.servers[0].facts.processor
        for member in survey.new_members:
            if member.facts.processor != processor:
                raise RefusedError(
                    f"{member.name} has another kind of processor ({member.facts.processor}) than "
                    f"{survey.servers[0].name}, and all machines get the same program: take it "
                    "out of the Swarm, or adopt each machine by hand"
                )
        all_targets = tuple(member.target for member in survey.members)
        request = BootstrapRequest(self.name, all_targets, find_program)
        running = [server.target for server in survey.servers if server.facts.is_installed]
        cluster = None if running else self._new_cluster(survey, request)
        for paragraph in survey.describe(cluster):
            self.print_paragraph(paragraph)
        if is_plan:
            self.ssh.say(PLAN_ENDING)
            return

        targets = [member.target for member in survey.new_members]
        if cluster is None:
            staged = self.ssh.files_from_server(running[0], targets)
        else:
            staged = self.ssh.files_for_first_nodes(request, targets, cluster, processor)
        # Servers are ready only together.
        for group in (survey.servers, *([each] for each in survey.members if not each.is_server)):
            for member in group:
                if not member.facts.is_installed:
                    files = _files_to_install(survey, member, staged[member.target.role])
                    self.ssh.installer.install(member.target, files)
            self.ssh.installer.wait_ready([member.target for member in group])
        self.ssh.write_user_data(request.servers[0])
        self._write_directory(all_targets, request.servers[0])
        self.ssh.say("The nodes are ready.")
        print_next_steps(self.ssh.directory, self.ssh.say)

    def _write_directory(self, nodes: Sequence[Target], server: Target) -> None:
        """Write cluster.yaml from this server's spec, and add the nodes to the list."""
        script = f"cat {paths.SPEC}"
        text = self.ssh.shell.run(server.ssh, script, timeout_s=COMMAND_TIMEOUT_S)
        servers_spec = spec.parse(text, f"{server.name}:{paths.SPEC}", Spec)
        records.complete_directory(self.ssh.directory, servers_spec, nodes)
        listed = self.ssh.directory.machines()
        names = {machine.name for machine in listed}
        new_nodes = [node for node in nodes if node.name not in names]
        self.ssh.directory.write_machines([*listed, *new_nodes])

    def _new_cluster(self, survey: SwarmSurvey, request: BootstrapRequest) -> Cluster:
        """Return the cluster file: the owner's cluster.yaml, completed with what was found."""
        defaults = default_cluster(survey, self.name)
        cluster = self.ssh.new_settings(request).complete(defaults)
        if cluster.consul.port_offset is None:  # even if the file has other `consul` keys
            consul = replace(cluster.consul, port_offset=defaults.consul.port_offset)
            cluster = replace(cluster, consul=consul)
        if cluster.ports.is_cluster_closed:  # the first node would cut off those that follow
            raise RefusedError(
                f"take ports.cluster out of {self.name}/cluster.yaml, and once all are "
                f"adopted, put it back and run `nodeagent push {self.name}`"
            )
        self._check_ports(survey, cluster)
        return cluster

    def _check_ports(self, survey: SwarmSurvey, cluster: Cluster) -> None:
        """Raise RefusedError where Consul could not listen, or the nodes would not reach it."""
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

    # -- after the adoption

    def apply_options(self, survey: SwarmSurvey) -> None:
        """Apply the spec's options to the adopted nodes, one node at a time."""
        for member in self._adopted_members(survey):
            self._run_on_member(member, "give it its options", "nodeagent adopt --options")
        self.print_paragraph(survey.describe_applied_options())

    def ask_and_undo_adoption(self, survey: SwarmSurvey, *, is_confirmed: bool) -> None:
        names = ", ".join(member.name for member in survey.members if member.facts.is_adopted)
        if names:
            question = f"Remove nodeagent, Consul's data and the backups from {names}?"
            confirm(question, is_confirmed=is_confirmed)
        self.undo_adoption(survey)
        self.print_paragraph(survey.describe_removal())

    def undo_adoption(self, survey: SwarmSurvey) -> None:
        """Restore every node's original options while the cluster runs, then remove nodeagent."""
        installed_names = [each.name for each in survey.members if each.facts.is_installed]
        others = set(installed_names) - {member.name for member in self._adopted_members(survey)}
        if others:
            raise RefusedError(
                f"{', '.join(sorted(others))} joined later: there, nodeagent leave comes first"
            )
        adopted = [member.target for member in self._adopted_members(survey)]
        ssh = self.ssh
        encryption.check_is_off(ssh.directory)
        for notice in renewal.save_before_reset(ssh.directory, ssh.shell, adopted, ssh.pki):
            ssh.say(notice)
        for member in self._adopted_members(survey):
            self._run_on_member(
                member, "restore its original options", _IF_INSTALLED + "nodeagent adopt --as-found"
            )
        for member in self._adopted_members(survey):
            self._run_on_member(member, "remove nodeagent", _RESET_SCRIPT)
        for member in survey.members:
            if not member.facts.is_adopted:
                ssh.shell.run(member.target.ssh, _REMOVE_UPLOAD_SCRIPT, timeout_s=COMMAND_TIMEOUT_S)

    def _adopted_members(self, survey: SwarmSurvey) -> list[AdoptionCandidate]:
        """Return the adopted nodes of this cluster: workers first, the Swarm's leader last."""
        members = [each for each in survey.members if each.facts.is_adopted]
        return sorted(members, key=lambda each: (each.is_server, each.swarm_node.is_leader))

    def _run_on_member(self, member: AdoptionCandidate, action: str, script: str) -> None:
        self.ssh.say(Progress.of(member.name, action))
        try:
            self.ssh.shell.run(member.target.ssh, script, timeout_s=NODE_TIMEOUT_S)
        except HostError as error:
            raise HostError("go on with", member.name, error.cause) from error


_IF_INSTALLED = f"[ ! -e {paths.IDENTITY} ] || "
# An interrupted installation may have left only the staged files, and no launcher.
_RESET_SCRIPT = f"""
if [ -x {paths.LAUNCHER} ]; then exec {paths.LAUNCHER} reset --drop-secrets; fi
rm -rf {paths.CLOUD_INIT_SCRIPT} {paths.PROGRAM} {paths.ADOPTED}
rmdir {paths.STATE} 2>/dev/null || :
"""
# All machines get the program's file before the first one is adopted.
_REMOVE_UPLOAD_SCRIPT = f"""
[ "$(ls -A {paths.PROGRAM} 2>/dev/null)" != {paths.RELEASES.name} ] || rm -rf {paths.PROGRAM}
"""


def _find_manager(
    given_targets: Sequence[Target], answers: Sequence[SwarmMachineFacts | LoginError]
) -> SwarmMachineFacts:
    """Return a manager that has a leader; raises LoginError or RefusedError without one."""
    for answer in answers:
        if isinstance(answer, SwarmMachineFacts) and answer.nodes:
            return answer
    for target, answer in zip(given_targets, answers, strict=True):
        if isinstance(answer, LoginError):
            raise answer
        if answer.state == "locked":
            raise RefusedError(f"the Swarm is locked on {target.name}: docker swarm unlock")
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
    survey: SwarmSurvey, member: AdoptionCandidate, staged: Sequence[StagedFile]
) -> list[StagedFile]:
    """Return the files for a new machine, with its adoption record first."""
    address = member.target.address
    record = Adoption(member.swarm_node.id, address).dump()
    if not _is_address_unambiguous(survey, member):
        staged = user_data.with_setting(staged, "address", address)
    return [StagedFile(str(paths.ADOPTED), 0o600, record), *staged]


def _is_address_unambiguous(survey: SwarmSurvey, member: AdoptionCandidate) -> bool:
    """Whether the cluster's network selects exactly one of this machine's addresses."""
    networks = Counter(member.facts.addresses.values())
    return survey.is_in_one_network and networks[member.facts.addresses[member.target.address]] == 1


# -- Decides whether a running Swarm can be adopted, and describes the plan.


@frozen_dataclass
class AdoptionCandidate:
    """A node of the Swarm that was reached."""

    target: Target
    facts: SwarmMachineFacts
    swarm_node: SwarmNode

    @property
    def name(self) -> str:
        return self.target.name

    @property
    def is_server(self) -> bool:
        return self.target.role == "server"


@frozen_dataclass
class SwarmSurvey:
    """The Swarm as one of its managers reports it, and the machines that were inspected."""

    manager: SwarmMachineFacts
    members: Sequence[AdoptionCandidate]  # servers first
    left_out: Mapping[str, str]  # the reason for each node that is not a member, by its id

    @property
    def servers(self) -> list[AdoptionCandidate]:
        return [member for member in self.members if member.is_server]

    @property
    def new_members(self) -> list[AdoptionCandidate]:
        return [member for member in self.members if not member.facts.is_installed]

    @property
    def is_in_one_network(self) -> bool:
        return len({each.facts.addresses.get(each.target.address) for each in self.members}) == 1

    @property
    def missing_names(self) -> list[str]:
        """The nodes that were left out, without old entries of machines that have joined again."""
        names = {node.name for node in self.manager.nodes if node.id in self.left_out}
        return sorted(map(one_line, names - {member.name for member in self.members}))

    def check(self) -> None:
        """Raise RefusedError with every obstacle to adopting this Swarm."""
        obstacles = [each for member in self.members for each in _obstacles(member)]
        for name, count in Counter(member.name for member in self.members).items():
            if count > 1:
                obstacles.append(f"{count} nodes are called {name}: hostnamectl set-hostname NAME")
        for node in self.manager.nodes:
            if node.is_reachable and node.id in self.left_out:
                obstacles.append(f"the manager {node.name} is {self.left_out[node.id]}")
        if len(self.servers) > MAX_SERVERS:
            obstacles.append(f"a cluster has {MAX_SERVERS} servers at most: docker node demote")
        if obstacles:
            raise RefusedError("; ".join(obstacles))

    def describe(self, cluster: Cluster | None) -> Iterator[str]:
        """Yield the report of what was found and what will change, paragraph by paragraph.

        `cluster` is None if the cluster is already running.
        """
        manager = self.manager
        yield f"Swarm {manager.swarm_id}; nodes: {len(manager.nodes)}, services: {manager.services}"
        for member in self.members:
            yield f"  {_describe_member(member)}"
        for node in manager.nodes:
            if node.id in self.left_out:
                yield one_line(f"  {node.name}: left out, because it is {self.left_out[node.id]}")
        if self.new_members:
            yield (
                "Now: each gets nodeagent and a Consul, one after another. Managers become "
                "servers, and take backups. Old images are removed when disk space is low."
            )
            yield (
                "Not changed: the Swarm's id, tokens and addresses, your labels, its services and "
                "tasks, and the Engines and their options."
            )
        if cluster is not None:
            yield from _describe_later_changes(self.members, cluster)
        yield from self._warnings(cluster)

    def describe_applied_options(self) -> str:
        """Return the last words of `adopt --options`."""
        if not self.missing_names:
            return "All adopted nodes have what their spec says."
        return (
            f"Down or not reached, and left as they were: {', '.join(self.missing_names)}. Run "
            "this command again when they are back."
        )

    def describe_removal(self) -> str:
        """Return the last words of `adopt --back`."""
        if not self.missing_names:
            return "nodeagent is removed, and the Swarm runs on."
        return (
            f"Down or not reached, and left as they were: {', '.join(self.missing_names)}. If they "
            "were adopted, run `sudo nodeagent reset` there. From all others nodeagent is removed, "
            "and the Swarm runs on."
        )

    def _warnings(self, cluster: Cluster | None) -> Iterator[str]:
        if cluster is not None and cluster.consul.port_offset:
            yield (
                f"Consul's usual ports are taken, so the cluster's are {cluster.consul.port_offset}"
                f" higher, and its names end in .{cluster.domain}."
            )
        if len(self.servers) == 2:
            yield (
                "Two managers tolerate no failure: promote a third one first, or add a server "
                "later."
            )
        if self.manager.has_autolock:
            yield "Autolock stays on: after a reboot, a manager waits for `docker swarm unlock`."
        names = {member.name for member in self.members}
        for node in self.manager.nodes:
            if node.id in self.left_out and node.name in names and node.state == "down":
                yield f"The old entry of {node.name}, which is down, will be removed."
            elif node.role == "manager" and not node.is_reachable:
                yield one_line(
                    f"{node.name} still counts in the quorum. If it is gone for good: "
                    f"docker node demote {node.id}"
                )
        for member in self.members:
            if member.swarm_node.address != member.target.address:
                yield (
                    f"{member.name} stays at {one_line(member.swarm_node.address)} in the Swarm, "
                    "so it can have no labels from its spec."
                )


def _describe_member(member: AdoptionCandidate) -> str:
    facts = member.facts
    state = (
        f"a {member.target.role} already" if facts.is_installed else f"to be a {member.target.role}"
    )
    return (
        f"{member.name} at {member.target.address}: {state}; Engine {facts.engine}, "
        f"containers: {facts.containers}"
    )


def _obstacles(member: AdoptionCandidate) -> Iterator[str]:
    """Yield each reason why this machine cannot be adopted."""
    name, facts = member.name, member.facts
    if not re.fullmatch(NODE_NAME_PATTERN, name):
        yield f"{name!r} cannot name a node: hostnamectl set-hostname NAME"
    if problem := python_problem(facts.python):
        yield f"{name} {problem}"
    if major_minor(facts.engine) < MIN_ENGINE_VERSION:
        major, minor = MIN_ENGINE_VERSION
        yield f"{name} has Docker Engine {facts.engine}, and needs {major}.{minor} or newer"
    if facts.is_snap:
        yield f"the Engine of {name} is the docker snap, and nodeagent needs docker.service"
    if member.target.address not in facts.addresses:
        yield (
            f"{name} has no address {member.target.address}: in a list of the machines, give it "
            "one of its own that the others reach, as the third word of its line"
        )
    if (
        member.is_server
        and not facts.is_installed
        and port_numbers.SWARM_MANAGER_PORT not in facts.ports
    ):
        yield f"the manager {name} does not listen on port {port_numbers.SWARM_MANAGER_PORT}"


def _describe_later_changes(
    members: Sequence[AdoptionCandidate], cluster: Cluster
) -> Iterator[str]:
    """Yield the paragraphs about what `adopt --options` will change later."""
    names_by_options: dict[str, list[str]] = {}
    for member in members:
        names_by_options.setdefault(_describe_new_options(member.facts, cluster), []).append(
            member.name
        )
    yield (
        "Later, with --options: names in Consul resolve, containers are kept from the metadata "
        "service, and each Engine is restarted, drained, for these options:"
    )
    for options, names in names_by_options.items():
        yield f"  {', '.join(names)}: {options}"


def _describe_new_options(facts: SwarmMachineFacts, cluster: Cluster) -> str:
    """Return the names of the options that daemon.json would get, ignoring the Engine's flags."""
    try:
        present = daemon_json.parse(facts.daemon_json or None)
    except ValueError:
        return "its daemon.json cannot be read"
    record = daemon_json.EngineOptionsRecord.parse(None)
    merged = daemon_json.merge(cluster.engine, (DNS_ADDRESS,), present, record, {}, {})
    names = [name for name, value in merged.options.items() if present.get(name) != value]
    return one_line(merged.conflict or ", ".join(sorted(names)) or "none")


# -- Chooses the settings of an adopted Swarm that the owner's cluster.yaml leaves open.

PORT_OFFSETS = (0, 1000, 2000, 3000)
ALTERNATIVE_DOMAIN = "nodeagent"  # used if the owner runs a Consul, which keeps its own domain


def default_cluster(survey: SwarmSurvey, name: str) -> Cluster:
    """Return a cluster file for these machines; raises RefusedError if no ports are free."""
    used_ports = {port for member in survey.new_members for port in member.facts.ports}
    free_offsets = [
        n for n in PORT_OFFSETS if used_ports.isdisjoint(port + n for port in CONSUL_PORTS)
    ]
    if not free_offsets:
        raise RefusedError(
            f"Consul's ports are taken: write {name}/cluster.yaml with consul.port_offset"
        )
    first = survey.servers[0]
    return Cluster(
        cluster=name,
        servers=len(survey.servers),
        address=first.facts.addresses[first.target.address],
        join=tuple(server.target.address for server in survey.servers),
        domain=ALTERNATIVE_DOMAIN if free_offsets[0] else Cluster.domain,
        consul=Consul(image=NEW_CONSUL_IMAGE, port_offset=free_offsets[0] or None),
        swarm=Swarm(mode="native"),
    )


# -- Collects the facts about one machine of a running Swarm over SSH, and changes nothing there.

INSPECT_SCRIPT = script_for(on_node.swarm_member)
_MAX_VALUE_LENGTH = 100  # characters of a name or a version that a machine reports


@frozen_dataclass
class SwarmMachineFacts:
    """What `INSPECT_SCRIPT` reports about one machine."""

    name: str  # its host name, in the form that names a node
    processor: str
    python: tuple[int, int]
    addresses: Mapping[str, str]  # each with its network
    ports: frozenset[int]  # on which something listens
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
    nodes: tuple[SwarmNode, ...]  # none without a leader

    @property
    def is_installed(self) -> bool:
        return self.is_node and not self.is_half_installed


def parse_facts(login: str, output: str) -> SwarmMachineFacts:
    """Parse the output of `INSPECT_SCRIPT`; raises HostError if it is anything else."""
    try:
        return _facts_from_json(json_text.parse(output))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise HostError("inspect", login, f"unclear answer: {output[:200]}") from error


def _facts_from_json(answer: JsonObject) -> SwarmMachineFacts:
    def short_text(key: str) -> str:
        return one_line(str(answer[key])[:_MAX_VALUE_LENGTH])

    interfaces = map(ipaddress.IPv4Interface, answer["addresses"])
    major, minor = answer["python"]
    return SwarmMachineFacts(
        name=short_hostname(short_text("hostname")),
        processor=short_text("processor"),
        python=(int(major), int(minor)),
        addresses={str(each.ip): str(each.network) for each in interfaces},
        ports=frozenset(map(int, answer["ports"])),
        has_ufw=answer["has_ufw"] is True,
        is_node=answer["is_node"] is True,
        is_half_installed=answer["is_half_installed"] is True,
        is_adopted=answer["is_adopted"] is True,
        engine=short_text("engine"),
        is_snap=answer["is_snap"] is True,
        daemon_json=str(answer["daemon_json"]),
        containers=int(answer["containers"]),
        state=short_text("state"),
        node_id=short_text("node_id"),
        swarm_id=short_text("swarm_id"),
        has_autolock=answer["has_autolock"] is True,
        services=int(answer["services"]),
        nodes=tuple(map(parse_swarm_node, answer["nodes"])),
    )
