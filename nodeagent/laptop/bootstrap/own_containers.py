"""The user's own containers on new machines, which stop when the installation restarts Docker.

The command asks first, records them in a file on their machine, and starts them when the node is
ready. The record outlasts the command, so repeating an interrupted command starts them too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.bootstrap import on_node
from nodeagent.laptop.bootstrap.machine_facts import FactsByName
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.inspector import SshInspector
from nodeagent.laptop.ssh.parallel import READY_TIMEOUT_S, in_parallel
from nodeagent.machine import polling
from nodeagent.machine.ssh.remote_node import RemoteNode

QUESTION = "Stop these containers while Docker restarts, and start them again?"
SETTLE_S = 2.0  # a container that cannot work usually exits within this time
RESTARTING_TIMEOUT_S = 30.0  # for a container that its restart policy is restarting
RUNNING_STATES = ("running", "paused")


def with_containers(targets: Sequence[Target], facts: FactsByName) -> list[Target]:
    return [target for target in targets if facts[target.name].docker.container_names]


def to_start(targets: Sequence[Target], facts: FactsByName) -> list[Target]:
    """Return the machines on which this run, or an earlier one, may have stopped containers."""
    running = with_containers(targets, facts)
    return [each for each in targets if each in running or facts[each.name].docker.has_stopped]


def describe(targets: Sequence[Target], facts: FactsByName) -> Iterator[str]:
    for target in targets:
        if names := facts[target.name].docker.container_names:
            yield one_line(f"{target.name}: these stop, and are started again: {', '.join(names)}")


def refuse_auto_removed(targets: Sequence[Target], facts: FactsByName) -> None:
    """Refuse a machine with a container that Docker deletes when it stops."""
    for target in targets:
        if names := facts[target.name].docker.auto_removed:
            stop = target.login.command_line(shell_command("docker", "stop", "--", *names))
            raise RefusedError(
                f"{target.name} has containers that were started with --rm, which Docker's restart "
                f"would delete with their anonymous volumes: {one_line(', '.join(names))}. Copy "
                "any data that you need from them, stop them, and run this again:",
                stop,
            )


def record(inspector: SshInspector, targets: Sequence[Target]) -> None:
    """Record the running containers on each of these machines; raises HostError."""
    in_parallel(lambda target: _node(inspector, target).call(on_node.record_containers), targets)


def start(inspector: SshInspector, targets: Sequence[Target]) -> None:
    """Start the recorded containers on these ready nodes, and delete the record.

    Raises RefusedError if a container does not run, and HostError.
    """
    failures = _start_all(inspector, targets)
    for target in targets:
        _node(inspector, target).call(on_node.forget_containers)
    if failures:
        heading = "the nodes are ready, but these containers of yours are not running:"
        ending = "Fix the causes, and start the containers. Then run this again."
        raise RefusedError([heading, *failures, ending])


@contextlib.contextmanager
def started_on_failure(inspector: SshInspector, targets: Sequence[Target]) -> Iterator[None]:
    """Do not leave the containers stopped while the user repairs a failed installation.

    The record stays, because Docker may still restart.
    """
    try:
        yield
    except HostError:
        try:
            failures = _start_all(inspector, targets)
        except HostError as error:
            failures = [f"Your containers may be stopped until you run this again: {error}"]
        for line in failures:
            inspector.say(line)
        raise


def _start_all(inspector: SshInspector, targets: Sequence[Target]) -> list[Line]:
    """Return lines about the containers that do not run."""
    return [line for lines in in_parallel(partial(_start_on, inspector), targets) for line in lines]


def _start_on(inspector: SshInspector, target: Target) -> list[Line]:
    node = _node(inspector, target)
    refusals = node.call(on_node.start_containers)
    if not refusals:
        return []
    inspector.clock.wait(SETTLE_S)
    for _ in polling.attempts(inspector.clock, interval_s=SETTLE_S, timeout_s=RESTARTING_TIMEOUT_S):
        states = node.call(on_node.container_states)
        if "restarting" not in states.values():
            break
    if running := [name for name, state in states.items() if state in RUNNING_STATES]:
        inspector.say(one_line(f"{target.name}: running again: {', '.join(running)}"))
    lines: list[Line] = []
    for name, state in states.items():
        if state not in RUNNING_STATES:
            cause = refusals.get(name) or f"its state is {state}; see its log"
            command = target.login.command_line(shell_command("docker", "start", "--", name))
            lines += [one_line(f"{name} on {target.name}: {cause}"), Fix(command)]
    return lines


def _node(inspector: SshInspector, target: Target) -> RemoteNode:
    operation = "ask about the containers of"
    return inspector.shell.node(target, timeout_s=READY_TIMEOUT_S, operation=operation)
