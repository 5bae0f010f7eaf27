"""Reads the state of each machine, which commands such as `push` need before they act."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from nodeagent.core import json_records
from nodeagent.core.advice import Advice, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, RefusedError, WrongMachine
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.bootstrap.machine_facts import top_level_value
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.push_on_node import spec_digest
from nodeagent.laptop.ssh import state_on_node
from nodeagent.laptop.ssh.cluster import RemoteCluster, describe_error, refuse_too_old
from nodeagent.laptop.ssh.readiness import NodeStatus
from nodeagent.shared.maintenance_lock import command_to_finish, draining_command
from nodeagent.shared.records.swarm_records import Adoption


@frozen_dataclass
class NodeState(state_on_node.ReportedState):
    """A machine's report about itself, and what follows from it."""

    @property
    def is_node(self) -> bool:
        return self.is_installed and bool(self.spec)

    @property
    def is_push_unfinished(self) -> bool:
        return bool(self.old_spec)

    @property
    def confirmed_spec(self) -> str:
        """The node's spec, ignoring what an interrupted push has written but not verified."""
        is_unconfirmed = (
            self.is_push_unfinished and spec_digest(self.spec) in self.installed_digests
        )
        return self.old_spec if is_unconfirmed else self.spec

    @property
    def is_server(self) -> bool:
        """Whether the node's own spec makes it a server, regardless of machines.txt."""
        return top_level_value(self.confirmed_spec, "role") in ("server", "manager")

    @property
    def confirmed_release(self) -> str:
        return self.old_release if self.is_push_unfinished else self.release

    @property
    def status(self) -> NodeStatus:
        return NodeStatus.parse(self.status_json)

    @property
    def version_and_build(self) -> tuple[str, str]:
        found = re.match(
            r"nodeagent ([\w.+-]{1,20})(?: \(build (\w{1,20})\))?", self.version_line, re.ASCII
        )
        return (found[1], found[2] or "") if found else ("", "")

    @property
    def version(self) -> str:
        return self.version_and_build[0]

    @property
    def is_as_found(self) -> bool:
        """Whether it was adopted, and its Engine is left as it was found."""
        adoption = json_records.parse(Adoption, self.adoption_json)
        return adoption is not None and adoption.is_as_found


def read_states(
    cluster: RemoteCluster, machines: Sequence[Target], *, with_version: bool = False
) -> dict[Target, NodeState | HostError]:
    """Return the state of each of these machines, or the error that prevented reading it.

    Prints a notice for each node that an interrupted command has left drained. Raises RefusedError
    for a server whose release is too old.
    """

    def read(machine: Target) -> NodeState:
        node = cluster.shell.node(machine)
        return NodeState(**vars(node.call(state_on_node.node_state, with_version=with_version)))

    answers = cluster.on_each(read, machines)
    for machine, state in answered(answers).items():
        if state.is_node and machine.role == "server":
            refuse_too_old(cluster, machine.name, state.version)
        if state.is_drained_by_push:
            cluster.say(describe_drained(cluster, machine, state))
    return answers


def answered(answers: Mapping[Target, NodeState | HostError]) -> dict[Target, NodeState]:
    """Return the states among the results of `read_states`."""
    return {each: answer for each, answer in answers.items() if isinstance(answer, NodeState)}


def servers_in(states: Mapping[Target, NodeState]) -> list[Target]:
    """Return the listed servers that are servers now, the ready ones first."""
    servers = [each for each in states if each.role == "server" and states[each].is_server]
    return sorted(servers, key=lambda each: states[each].status.state != "ready")


def describe_drained(cluster: RemoteCluster, machine: Target, state: NodeState) -> Advice:
    command = draining_command(state.drained_marker)
    fix = command_to_finish(command, str(cluster.directory.path), machine.name)
    return advise(
        f"{machine.name}: is drained by a `{command}` that has not finished; this ends it:", fix
    )


def read_required_states(
    cluster: RemoteCluster,
    left_out: Sequence[str],
    *,
    needs_server: bool = False,
    with_version: bool = False,
) -> dict[Target, NodeState]:
    """Return the states of all machines except `left_out`; raises RefusedError if one fails.

    The error suggests --without only if the command could work with the remaining machines.
    """
    excluded = [cluster.machine(name) for name in left_out]
    machines = [machine for machine in cluster.machines if machine not in excluded]
    states = {}
    errors = {}
    for machine, answer in read_states(cluster, machines, with_version=with_version).items():
        if isinstance(answer, WrongMachine):
            raise answer
        if isinstance(answer, HostError):
            errors[machine] = answer
        else:
            states[machine] = answer
    if not errors:
        return states
    advice = "Fix that, and run this again."
    if any(machine.role == "server" or not needs_server for machine in states):
        advice = "Fix that, or add " + " ".join(f"--without {each.name}" for each in errors)
    lines = [describe_error(machine, error) for machine, error in errors.items()]
    raise RefusedError(
        [advise("could not read the state of these machines:").indented(*lines), advice]
    )


def refuse_paused(cluster: RemoteCluster, machine: Target, state: NodeState) -> None:
    if state.is_paused:
        resume = shell_command(
            "nodeagent", "resume", cluster.directory.path, "--node", machine.name
        )
        raise RefusedError(f"{machine.name} is paused; first run:", resume)
