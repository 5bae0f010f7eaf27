"""Runs nodeagent's commands on the machines in a cluster directory, and finds one that answers.

The machines may run an earlier release, down to OLDEST_RELEASE. Callers rely only on the options
and JSON keys of that release, unless they provide a feature that it lacks.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from typing import IO, TYPE_CHECKING, Any, Protocol, TypeVar

from nodeagent.core import json_text, paths
from nodeagent.core.advice import Line, Say, advise, printable
from nodeagent.core.control_characters import one_line, one_line_each, shell_command
from nodeagent.core.errors import Exit, HostError, RefusedError, UsageError, WrongMachine
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.wrap_text import terminal_size
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.messages import relayed_line, relayed_output
from nodeagent.laptop.ssh.parallel import (
    CHANGE_TIMEOUT_S,
    COMMAND_TIMEOUT_S,
    HEAD_START_S,
    in_parallel,
    shared_property,
)
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine.process.command_output import merge_lines
from nodeagent.machine.protocols import Clock, RemoteShell
from nodeagent.machine.ssh import remote_node
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_programs import COMMAND_NOT_FOUND, become, run_nodeagent
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records.update_records import OLDEST_RELEASE, is_too_old

if TYPE_CHECKING:  # the daily commands do not load these
    from nodeagent.laptop.ssh.inspector import SshInspector
    from nodeagent.laptop.ssh.installer import SshInstaller
    from nodeagent.laptop.ssh.readiness import StatusWatcher

T = TypeVar("T")
MAX_MESSAGE_CHARACTERS = 300  # of a machine's own error message
_ERROR_EXIT_CODES = (Exit.BUG, Exit.USAGE, Exit.BLOCKED, Exit.NOT_ROOT, Exit.BAD_SPEC)
log = logging.getLogger(__name__)


class ShellAccess(Protocol):
    """A cluster, or machines that are about to become one."""

    @property
    def shell(self) -> CheckedShell: ...


@frozen_dataclass
class RemoteCluster:
    """A cluster as seen from the user's computer; `say` prints a line of progress."""

    directory: ClusterDirectory
    machines: tuple[Target, ...]  # as in machines.txt
    client: RemoteShell  # unchecked: use `shell`, which verifies each machine
    clock: Clock
    say: Say
    say_aside: Say | None = None  # where `say` would mix with JSON or a log

    @shared_property
    def shell(self) -> CheckedShell:
        return CheckedShell(self.client, self.directory, self.say_aside or self.say)

    @shared_property
    def inspector(self) -> SshInspector:
        from nodeagent.laptop.ssh.inspector import SshInspector

        return SshInspector(self.shell, self.clock, self.say)

    @shared_property
    def watcher(self) -> StatusWatcher:
        from nodeagent.laptop.ssh.readiness import StatusWatcher

        return StatusWatcher(self.shell, self.clock, self.say)

    @shared_property
    def installer(self) -> SshInstaller:
        from nodeagent.laptop.ssh.installer import SshInstaller

        return SshInstaller(self.shell, self.clock, self.say, self.watcher)

    @property
    def servers(self) -> list[Target]:
        return [machine for machine in self.machines if machine.role == "server"]

    def find_machine(self, name: str) -> Target | None:
        return next((each for each in self.machines if each.name.lower() == name.lower()), None)

    def machine_of(self, node: SwarmNode) -> Target | None:
        by_address = (each for each in self.machines if each.address == node.address)
        return next(by_address, None) or self.find_machine(node.name)

    def machine(self, name: str) -> Target:
        """Return the machine with this name; raises UsageError if it is not listed."""
        machine = self.find_machine(name)
        if machine is not None:
            return machine
        names = ", ".join(machine.name for machine in self.machines)
        raise UsageError(f"{self.directory.machines_file} has no {name}; it has {names}")

    def connect(self, left_out: Sequence[Target] = ()) -> None:
        """Log in to all machines except `left_out` in parallel, to save time later."""
        machines = [machine for machine in self.machines if machine not in left_out]
        self.on_each(lambda machine: self.shell.connect(machine.ssh), machines)

    def on_each(
        self, action: Callable[[Target], T], machines: Sequence[Target]
    ) -> dict[Target, T | HostError]:
        """Call `action` for these machines in parallel; return its result or its error for each."""

        def attempt(machine: Target) -> T | HostError:
            try:
                return action(machine)
            except HostError as error:
                return error

        return dict(zip(machines, in_parallel(attempt, machines), strict=True))


class RemoteCommandFailed(HostError):
    """SSH works, but the remote command failed. If its exit code means an error, it is kept."""

    def __init__(self, machine: Target, cause: str, exit_code: int = Exit.WAITING) -> None:
        super().__init__("run nodeagent on", machine.name, cause[:MAX_MESSAGE_CHARACTERS])
        if exit_code in _ERROR_EXIT_CODES:
            self.exit_code = Exit(exit_code)
        # It begins with the machine's name, because any command in it must be run there.
        self.advice = advise(f"on {self.target}: {one_line(self.cause)}")


class NoMachineAnswers(HostError):
    """All machines that were asked have failed; the message has a line for each."""

    def __init__(self, errors: Mapping[Target, HostError]) -> None:
        kind = "server" if all(machine.role == "server" for machine in errors) else "machine"
        super().__init__("ask", "the cluster", f"no {kind} gives an answer")
        self.errors = errors
        lines = [describe_error(machine, error) for machine, error in errors.items()]
        self.advice = advise(f"{self.cause}:").indented(*lines)
        for error in errors.values():
            if isinstance(error, (RemoteCommandFailed, WrongMachine)):
                self.exit_code = error.exit_code
                break


def describe_error(machine: Target, error: HostError) -> Line:
    """Return one line with the machine's name, the cause and any hint."""
    if isinstance(error, RemoteCommandFailed):
        return error.advice
    return printable(advise(f"{machine.name}: {error.cause}").with_hint(error.hint))


def refuse_too_old(cluster: RemoteCluster, name: str, version: str) -> None:
    """Raise RefusedError if this release cannot work with a node's version of nodeagent."""
    if is_too_old(version):
        upgrade = shell_command("nodeagent", "push", cluster.directory.path, "--upgrade")
        raise RefusedError(
            f"{one_line(name)} has nodeagent {one_line(version[:20])}, which is too old for this "
            f"release. First install {OLDEST_RELEASE} on this computer, and run:",
            upgrade,
        )


def query_json(
    cluster: RemoteCluster,
    machine: Target,
    words: Sequence[str],
    parse: Callable[[Any], T],
    *,
    stdin: bytes = b"",
    timeout_s: float = COMMAND_TIMEOUT_S,
) -> T:
    """Run a command with `--json`, and return its output as parsed by `parse`.

    The exit code is ignored, because `status` and `diagnose` use it to report a state. Raises
    RemoteCommandFailed if the output is not JSON, or if `parse` rejects it.
    """
    node = cluster.shell.node(machine, timeout_s=timeout_s, operation="run nodeagent on")
    result = node.call(run_nodeagent, (*words, "--json"), stdin)
    if result.exit_code != 0 and not result.output.strip():
        raise _failure(machine, result)
    try:
        return parse(one_line_each(json_text.parse(result.output)))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        cause = f"`nodeagent {words[0]} --json` printed unexpected output: {error}"
        raise RemoteCommandFailed(machine, cause) from error


def run_command(cluster: RemoteCluster, machine: Target, *words: str) -> str:
    """Run a command that may change something, on this machine only; return its output.

    Raises RemoteCommandFailed with the command's exit code, or HostError if the connection fails.
    """
    result = _call_command(cluster, machine, words)
    if result.exit_code != 0:
        raise _failure(machine, result)
    return result.output


def relay_command(cluster: RemoteCluster, machine: Target, *words: str) -> int:
    """Run a command whose refusals have several lines; print them, and return its exit code."""
    result = _call_command(cluster, machine, words)
    if output := result.output + result.errors:
        say_output(cluster, machine, output)
    return result.exit_code


def follow_command(
    cluster: RemoteCluster,
    machine: Target,
    *words: str,
    stdin: IO[bytes] | None = None,
    reword: Callable[[str], str] = str,
) -> int:
    """Run a long-running command, print its output line by line, and return its exit code."""
    show = print if "--json" in words else cluster.say
    command = [str(paths.LAUNCHER), *words]
    if "--json" not in words and sys.stdout.isatty() and sys.stderr.isatty():
        command = ["env", f"NODEAGENT_COLUMNS={terminal_size().columns}", *command]
    producer = partial(stream_program, cluster, machine, command, stdin=stdin)
    exit_code: int = Exit.WAITING
    for _, event in merge_lines({machine.name: producer}):
        if isinstance(event, HostError):
            raise may_have_begun(machine, words[0], event) from event
        if isinstance(event, int):
            exit_code = event
        else:
            show(relayed_output(reword(one_line(event))))
    return exit_code


def stream_program(
    cluster: ShellAccess,
    machine: Target,
    command: Sequence[str],
    output: IO[bytes],
    stdin: IO[bytes] | None = None,
) -> int:
    """Run a program without a time limit, and return its exit code; raises HostError."""
    return remote_node.copy(cluster.shell.node(machine).pipe(become, command), output, stdin)


def _call_command(cluster: RemoteCluster, machine: Target, words: Sequence[str]) -> RemoteResult:
    try:
        return cluster.shell.node(machine, timeout_s=CHANGE_TIMEOUT_S).call(run_nodeagent, words)
    except HostError as error:
        raise may_have_begun(machine, words[0], error) from error


def may_have_begun(machine: Target, command: str, error: HostError) -> HostError:
    """Return the error for a lost connection during a command that must not be retried."""
    if isinstance(error, WrongMachine):  # it was not sent
        return error
    doubt = "if it had started there, it may still be running; it was not sent elsewhere"
    hint = advise(error.hint).then(f"; {doubt}") if error.hint else doubt
    return HostError(f"run {command} on", machine.name, error.cause, hint)


def _failure(machine: Target, result: RemoteResult) -> RemoteCommandFailed:
    if result.exit_code == COMMAND_NOT_FOUND:
        return RemoteCommandFailed(machine, "nodeagent is not installed")
    return RemoteCommandFailed(machine, relayed_line(result.last_line), result.exit_code)


def say_output(cluster: RemoteCluster, machine: Target, output: str) -> None:
    """Print a command's output under the machine's name, to which its paths and commands apply."""
    lines = [relayed_line(line) for line in output.splitlines()]
    if len(lines) == 1:
        cluster.say(f"on {machine.name}: {lines[0]}")
        return
    cluster.say(f"on {machine.name}:")
    for line in lines:
        cluster.say(relayed_output(line, margin="  "))


def listed_servers(cluster: RemoteCluster) -> list[Target]:
    """Return the servers in the list; raises UsageError if it has none."""
    if not cluster.servers:
        raise UsageError(f"this needs a server: add one to {cluster.directory.machines_file}")
    return cluster.servers


def servers_first(machines: Sequence[Target]) -> list[Target]:
    return sorted(machines, key=lambda machine: machine.role != "server")


def first_answer(ask: Callable[[Target], T], machines: Sequence[Target]) -> tuple[Target, T]:
    """Return the first machine for which `ask` raises no HostError, and its answer.

    The first of `machines` is asked alone, then the other servers together, then the workers. Each
    group starts when the earlier groups have failed or have used up their head start. `ask` may
    therefore run on several machines, and must be read-only. Raises NoMachineAnswers.
    """
    first, others = machines[:1], machines[1:]
    servers = [machine for machine in others if machine.role == "server"]
    workers = [machine for machine in others if machine.role != "server"]
    groups = [group for group in (first, servers, workers) if group]
    pending: dict[Future[T], Target] = {}
    errors: dict[Target, HostError] = {}
    finished: set[Future[T]] = set()
    while groups or pending:
        is_head_start_over = not finished
        if groups and (is_head_start_over or not pending):
            pending |= {ask_in_background(ask, machine): machine for machine in groups.pop(0)}
        finished = wait(pending, HEAD_START_S, FIRST_COMPLETED).done
        for future in finished:
            machine = pending.pop(future)
            try:
                answer = future.result()
            except HostError as error:
                errors[machine] = error
                continue
            _warn_of_wrong_machines(errors.values())
            if machine.role != "server":
                return _late_answer_of_server(pending) or (machine, answer)
            return machine, answer
    raise NoMachineAnswers({machine: errors[machine] for machine in machines})


def _late_answer_of_server(pending: dict[Future[T], Target]) -> tuple[Target, T] | None:
    """Wait a little longer for the servers, which know more than a worker but may be busier."""
    of_servers = [future for future, machine in pending.items() if machine.role == "server"]
    for future in wait(of_servers, HEAD_START_S, FIRST_COMPLETED).done:
        if future.exception() is None:
            return pending[future], future.result()
    return None


def _warn_of_wrong_machines(errors: Iterable[HostError]) -> None:
    """Warn about wrong lines in machines.txt, which another machine's answer would hide."""
    for error in errors:
        if isinstance(error, WrongMachine):
            log.warning("%s", error)


def ask_in_background(ask: Callable[[Target], T], machine: Target) -> Future[T]:
    """Ask in a daemon thread. A pool's threads would delay the program's exit until ssh ends."""
    future: Future[T] = Future()

    def work() -> None:
        try:
            future.set_result(ask(machine))
        except Exception as error:  # noqa: BLE001  `result` raises it again
            future.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return future
