"""Inspects machines over SSH, installs nodeagent on them, and waits until they are ready."""

from __future__ import annotations

import contextlib
import io
import tarfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent import futures
from dataclasses import field, replace
from pathlib import Path
from typing import Annotated

from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, LoginError, Secret, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.core.redaction import redact
from nodeagent.laptop.bootstrap import machine_facts
from nodeagent.laptop.bootstrap.machine_facts import MachineFacts
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.parallel import (
    BLOCKED_TIMEOUT_S,
    COMMAND_TIMEOUT_S,
    INSTALL_TIMEOUT_S,
    LOGIN_TIMEOUT_S,
    READY_TIMEOUT_S,
    RETRY_S,
    ROOT_LOGIN_TIMEOUT_S,
    in_parallel,
)
from nodeagent.laptop.user_data import StagedFile, parse_files
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock, RemoteShell
from nodeagent.machine.ssh.client import HostKeyMismatch
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.spec.spec import Role

PROGRESS_INTERVAL_S = 5.0  # the minimum between two reports about a node that is not ready
MAX_MESSAGE_LENGTH = 600  # of a node's status
# cloud-init may still be installing packages, and would run the same script concurrently. The files
# are tested first because `cloud-init status` takes half a second even when it has finished.
INSTALL_SCRIPT = f"""
! [ -e {paths.CLOUD_INIT_ENABLED} ] || [ -e {paths.CLOUD_INIT_RESULT} ] ||
    cloud-init status --wait >/dev/null || :
tar -x --no-same-owner -C / && exec sh {paths.CLOUD_INIT_SCRIPT}
"""
# Stores standard input as the file $1 if its SHA-256 is $2. Other machines request the file by that
# name, so an incomplete upload must never have it.
UPLOAD_SCRIPT = """
mkdir -p "${1%/*}" && cat >"$1.part" &&
echo "$2  $1.part" | sha256sum --check --quiet && mv "$1.part" "$1"
"""
APT_ERROR_SCRIPT = f"grep -s -m1 '^E: ' {paths.PACKAGES_PENDING} || :"
_NO_ROUTE_FROM_HERE = "Network is unreachable"  # waiting for a boot does not help
_IF_LOGIN_IS_WRONG = "if that login is wrong, press Ctrl-C and correct it"
STATUS_SCRIPT = 'nodeagent status --json --wait --timeout "$1"'


@frozen_dataclass
class _StepStatus:
    state: str = ""
    fix: str = ""


@frozen_dataclass
class NodeStatus:
    """The fields of a node's `status --json` that are needed here; every release prints them."""

    state: str = ""  # ready, waiting, blocked and so on; "": unknown
    message: Annotated[str, json_records.Key("sentence")] = ""
    is_running: bool = False  # whether the agent runs
    step: str = ""  # the step that the message is about
    steps: Mapping[str, _StepStatus] = field(default_factory=dict)

    @property
    def is_stuck(self) -> bool:
        """Whether the user must act. Only the step `consul` fails for an external reason."""
        return self.state == "blocked" or self.steps.get("consul", _StepStatus()).state == "failing"

    @property
    def message_without_fix(self) -> str:
        message = self.message
        for step in self.steps.values():
            message = message.removesuffix(f"; {step.fix}")
        return message

    @classmethod
    def parse(cls, text: str) -> NodeStatus:
        """Parse a node's answer; the state is unknown if the text is not a status."""
        status = json_records.parse(cls, text) or cls()
        if not status.is_running:
            return cls(message="nodeagent is not running")
        return replace(status, message=one_line(status.message[:MAX_MESSAGE_LENGTH]))


class NotReady(HostError):
    """A new node has not become ready."""

    def __init__(self, target: Target, status: NodeStatus) -> None:
        hint = f"for details, run {target.login.command_line('nodeagent diagnose')}"
        super().__init__("wait for", target.name, status.message, hint)
        self.status = status

    def followed_by(self, lines: Sequence[str]) -> NotReady:
        self.args = ("\n".join([str(self), *lines]),)
        return self


class SeveralLoginsFailed(HostError):
    """More than one machine is unreachable; the message has a line for each."""

    def __init__(self, errors: Sequence[HostError]) -> None:
        super().__init__("log in to", f"{len(errors)} machines", errors[0].cause)
        lines = [one_line(f"{each.target}: {each.cause} ({each.hint})") for each in errors]
        self.args = ("\n  ".join([f"could not log in to {self.target}:", *lines]),)


@frozen_dataclass
class SshInstaller:
    """Inspects, installs and waits for machines over SSH; `say` prints a line of progress."""

    shell: RemoteShell
    clock: Clock
    say: Callable[[str], None]
    #: Rewrites a node's status message for display on the user's computer.
    reword: Callable[[Target, str], str] = lambda _target, message: message
    _last_progress: dict[str, str] = field(default_factory=dict)  # by the machine's name

    # -- Inspection

    def inspect_all(
        self, targets: Sequence[Target], *, waits: bool = True
    ) -> dict[str, MachineFacts]:
        """Return each machine's facts by its name. With `waits`, wait for machines to boot.

        If host keys have changed, raises a single HostKeyMismatch for all affected machines, with
        the commands that remove the old keys.
        """
        facts: dict[str, MachineFacts] = {}
        key_errors: list[HostKeyMismatch] = []
        errors: dict[str, HostError] = {}  # the earliest first

        def inspect_one(target: Target) -> None:
            try:
                facts[target.name] = self._inspect(
                    target, lambda: waits and not errors and not key_errors
                )
            except HostKeyMismatch as error:
                key_errors.append(error)
            except HostError as error:
                errors[target.name] = error

        in_parallel(inspect_one, targets)
        if key_errors:
            raise HostKeyMismatch(
                ", ".join(key_error.target for key_error in key_errors),
                ", ".join(key_error.keys for key_error in key_errors),
                " && ".join(key_error.commands for key_error in key_errors),
            )
        # A later LoginError may only be that of a wait which an earlier error has ended.
        in_order = [errors[target.name] for target in targets if target.name in errors]
        if errors:
            others = [error for error in in_order if not isinstance(error, LoginError)]
            if not waits and not others and len(in_order) > 1:
                raise SeveralLoginsFailed(in_order)
            raise [*others, *errors.values()][0]
        return facts

    def _inspect(self, target: Target, may_wait: Callable[[], bool]) -> MachineFacts:
        """Return one machine's facts, waiting for it to boot; raises LoginError on a timeout."""
        errors: list[LoginError] = []
        for waited_s in polling.attempts(self.clock, interval_s=RETRY_S, timeout_s=READY_TIMEOUT_S):
            try:
                output = self.ask(target, machine_facts.INSPECT_SCRIPT)
                return machine_facts.parse_facts(target.name, output)
            except LoginError as error:
                errors.append(error)
            # ssh's "Permission denied": a new machine may answer before it has its owner's key.
            is_denied = "denied" in errors[-1].cause
            is_last = not may_wait() or _NO_ROUTE_FROM_HERE in errors[-1].cause
            if is_denied and "@" not in target.ssh and (is_last or waited_s > ROOT_LOGIN_TIMEOUT_S):
                raise _root_denied_error(target, errors[-1])
            if is_last or (is_denied and waited_s > LOGIN_TIMEOUT_S):
                break
            if len(errors) == 1 or errors[-1].cause != errors[-2].cause:
                activity = f"wait for it to accept our login: {one_line(errors[-1].cause)}"
                self.say(Progress.of(target.name, f"{activity} ({_IF_LOGIN_IS_WRONG})"))
        hint = f"correct its login if that is wrong, or {errors[-1].hint or 'run this again'}"
        raise LoginError("log in to", target.name, errors[-1].cause, hint)

    def ask(self, target: Target, script: str, *arguments: str) -> str:
        """Run a Python script on the machine and return its output."""
        return self.shell.run(
            target.ssh,
            'python3 - "$@"',
            *arguments,
            stdin=script.encode(),
            timeout_s=COMMAND_TIMEOUT_S,
        )

    def inspect_reachable(self, targets: Sequence[Target]) -> dict[str, MachineFacts]:
        """Return the facts of the machines that answer at the first attempt."""
        facts: dict[str, MachineFacts] = {}

        def inspect_one(target: Target) -> None:
            with contextlib.suppress(HostError):
                output = self.ask(target, machine_facts.INSPECT_SCRIPT)
                facts[target.name] = machine_facts.parse_facts(target.name, output)

        in_parallel(inspect_one, targets)
        return facts

    # -- Installation

    def upload(self, target: Target, file: Path, destination: Path, digest: str) -> None:
        """Upload a file with this SHA-256 to a machine, unless it is already there."""
        present = self.shell.run(
            target.ssh, 'sha256sum <"$1" || :', str(destination), timeout_s=COMMAND_TIMEOUT_S
        )
        if digest in present:
            return
        self.say(Progress.of(target.name, f"send {file.name}"))
        content = file.read_bytes()
        self.shell.run(
            target.ssh,
            UPLOAD_SCRIPT,
            str(destination),
            digest,
            stdin=content,
            timeout_s=READY_TIMEOUT_S,
        )

    def install_all(
        self, targets: Sequence[Target], files: Mapping[str, Sequence[StagedFile]]
    ) -> None:
        """Install these nodes in parallel, each from its entry in `files`.

        A failure is printed immediately, but raised only when the other installations have
        finished, so that apt is not interrupted.
        """

        def install_one(target: Target) -> None:
            try:
                self.install(target, files.get(target.name, ()))
            except HostError as error:
                self.say(f"{target.name}: its installation has failed: {error.cause}")
                raise

        in_parallel(install_one, targets)

    def install(self, target: Target, files: Iterable[StagedFile]) -> None:
        """Install a node from these files, and from any that an earlier call left behind.

        The agent starts while apt is still running, so its progress is reported in the meantime.
        """
        self.say(Progress.of(target.name, f"install nodeagent as a {target.role}"))
        content = tar_archive(files).reveal().encode("latin-1")
        with futures.ThreadPoolExecutor(1) as pool:
            installation = pool.submit(
                self.shell.call,
                target.ssh,
                INSTALL_SCRIPT,
                stdin=content,
                timeout_s=INSTALL_TIMEOUT_S,
            )
            began = self.clock.monotonic()
            interval_s = 2 * PROGRESS_INTERVAL_S
            apt_error = ""
            while futures.wait([installation], timeout=interval_s).not_done:
                with contextlib.suppress(HostError):
                    apt_error = self._report_apt_error(target, apt_error)
                    self._report_progress(target, self.read_status(target, wait_s=0.1))
                interval_s = 2 * _progress_interval_s(self.clock.monotonic() - began)
            result = installation.result()
        if result.exit_code != 0:
            cause = failure_cause(result).removeprefix("could not be installed: ")
            hint = "fix that, and run this again"
            raise HostError("install nodeagent on", target.name, cause, hint)

    def _report_apt_error(self, target: Target, last_error: str) -> str:
        """Return apt's last error, and print it if it is new. The status may not show it."""
        output = self.shell.run(target.ssh, APT_ERROR_SCRIPT, timeout_s=COMMAND_TIMEOUT_S)
        error = redact(one_line(output.strip()[:MAX_MESSAGE_LENGTH]))
        if error not in ("", last_error):
            self.say(f"{target.name}: apt tries again after: {error}")
        return error or last_error

    def wait_ready(self, targets: Sequence[Target]) -> None:
        """Wait until all these nodes are ready.

        Raises NotReady if a node is not ready after `READY_TIMEOUT_S`, or is stuck at one step for
        `BLOCKED_TIMEOUT_S`. The other nodes may depend on that node, so they are no longer waited
        for.
        """
        errors: list[NotReady] = []
        in_parallel(lambda target: self._wait_one_ready(target, errors), targets)
        if errors:
            raise errors[0]

    def _wait_one_ready(self, target: Target, errors: list[NotReady]) -> None:
        stuck_since: dict[str, float] = {}  # by the step; a unit that is restarted comes and goes
        for status in self.watch_status(target, READY_TIMEOUT_S):
            if status.state == "ready":
                self.say(Progress.of(target.name, "ready"))
                return
            now = self.clock.monotonic()
            if status.is_stuck:
                stuck_since = {status.step: stuck_since.get(status.step, now)}
                if now - stuck_since[status.step] >= BLOCKED_TIMEOUT_S:
                    break
            elif status.step and status.step not in stuck_since:
                stuck_since = {}
            if errors:
                return
        errors.append(NotReady(target, status))
        self.say(Progress.of(target.name, "not ready"))  # in place of the error's own text

    def watch_status(self, target: Target, timeout_s: float) -> Iterator[NodeStatus]:
        """Yield the node's status as soon as it is ready, and otherwise every few seconds.

        At least one status is yielded. If the caller keeps waiting, each new message is printed.
        """
        for waited_s in polling.attempts(self.clock, interval_s=0.5, timeout_s=timeout_s):
            status = self.read_status(target, _progress_interval_s(waited_s))
            yield status
            self._report_progress(target, status)

    def read_status(self, target: Target, wait_s: float = 1.0) -> NodeStatus:
        """Return the status when the node is ready or after `wait_s`; errors are its message."""
        try:
            answer = self.shell.call(
                target.ssh, STATUS_SCRIPT, f"{wait_s:.1f}", timeout_s=READY_TIMEOUT_S
            )
        except LoginError as error:  # it may be rebooting for the kernel's options
            self.clock.wait(RETRY_S)
            return NodeStatus(message=error.cause)
        if answer.exit_code not in (Exit.OK, Exit.BLOCKED, Exit.WAITING):
            return NodeStatus(message=failure_cause(answer))
        status = NodeStatus.parse(answer.output)
        return replace(status, message=self.reword(target, status.message))

    def _report_progress(self, target: Target, status: NodeStatus) -> None:
        is_new = self._last_progress.get(target.name) != status.message
        self._last_progress[target.name] = status.message
        if is_new and status.is_running and status.state not in ("ready", "starting"):
            self.say(Progress.of(target.name, status.message))

    def fetch_user_data(self, server: Target, role: Role) -> str:
        """Return the user-data that a running server generates for new machines of this role.

        The server knows what has changed since the cluster was created: servers, keys and versions.
        Raises HostError if its answer is not user-data.
        """
        script = 'nodeagent user-data --role "$1"'
        for _ in polling.attempts(self.clock, interval_s=RETRY_S, timeout_s=LOGIN_TIMEOUT_S):
            try:
                user_data = self.shell.run(server.ssh, script, role, timeout_s=READY_TIMEOUT_S)
                parse_user_data(user_data, server)
                return user_data
            except HostError as error:  # it may be starting
                failure = error
        raise failure


def _root_denied_error(target: Target, error: LoginError) -> LoginError:
    hint = (
        f"if its image has a user such as ubuntu, debian or admin, write its login as "
        f"USER@{target.ssh}; if it is new and does not have your key yet, run this again; "
        "if your key has a passphrase, run ssh-add first"
    )
    return LoginError("log in as root to", target.name, error.cause, hint)


def _progress_interval_s(waited_s: float) -> float:
    """Return the time until the next report. Each starts a process, so slow nodes get fewer."""
    return max(PROGRESS_INTERVAL_S, waited_s / 5)


def parse_user_data(user_data: str, server: Target) -> tuple[StagedFile, ...]:
    """Return the files in a server's user-data; raises HostError if the text is not user-data."""
    try:
        return parse_files(user_data)
    except (SpecError, LookupError, TypeError, ValueError) as error:
        raise HostError(
            "read the user-data of", server.name, "its answer is not user-data"
        ) from error


def failure_cause(result: RemoteResult) -> str:
    """Return why a command on a node has failed, in one line that is safe to print."""
    return relayed_line(result.last_line[:MAX_MESSAGE_LENGTH])


def relayed_line(line: str) -> str:
    """Return a line of a node's output, sanitised for printing after the node's name."""
    return one_line(line).removeprefix("nodeagent: ")


def tar_archive(files: Iterable[StagedFile]) -> Secret:
    """Return a tar archive of these files, decoded as Latin-1 so that it fits in a Secret."""
    with io.BytesIO() as buffer:
        with tarfile.TarFile(fileobj=buffer, mode="w") as archive:
            for file in files:
                content = file.text.encode("utf-8", "replace")
                entry = tarfile.TarInfo(file.path.lstrip("/"))
                entry.size = len(content)
                entry.mode = file.mode
                archive.addfile(entry, io.BytesIO(content))
        return Secret(buffer.getvalue().decode("latin-1"))
