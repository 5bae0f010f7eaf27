"""Runs commands on other machines with OpenSSH's client, using the user's keys and settings.

All commands that work on a cluster from the user's computer use it. ssh never prompts for a
password: if the user's keys and agent are not accepted, it fails at once, with the command that
shows why.

The machine at an address may be hostile. So its host key is checked, neither the agent nor X11 is
forwarded to it, the size of its output is limited, and nothing that we send can be interpreted as a
command.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import socket
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, wait
from pathlib import Path

from nodeagent.core import json_records, paths
from nodeagent.core.advice import Line, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, LoginError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.process import subprocesses
from nodeagent.machine.ssh import connections, interpreter, pipes, remote_programs
from nodeagent.machine.ssh.calls import Call
from nodeagent.machine.ssh.connections import Connection
from nodeagent.machine.ssh.interpreter import Interpreter, NotStartedError
from nodeagent.machine.ssh.login import DEFAULT_USER, Login, RemoteResult
from nodeagent.machine.ssh.ssh_pipe import SSH_ERROR_EXIT_CODE, SshPipe

CONNECT_TIMEOUT_S = 10
MAX_EARLY_LOGINS = 8  # machines that a command logs in to before it knows which it needs
PROBE_TIMEOUT_S = 3.0  # for a connection that only shows whether a port is filtered
MAX_MESSAGE_CHARACTERS = 300  # of a machine's own error message
# The error message of `sudo -n`, in both sudo and sudo-rs.
_SUDO_WANTS_PASSWORD = re.compile(r"sudo(-rs)?: (a password|interactive authentication) is req")
# The message for root on a cloud image with its own default user: cloud-init's `disable_root_opts`.
_NAMES_OTHER_USER = re.compile(r'Please login as the user "([a-z_][a-z0-9_.-]{0,31})"')
# The ForceCommand for root in the images of DigitalOcean's marketplace, during their first boot.
_ASKS_TO_WAIT = "Please wait while we get your droplet ready"
# sshd then runs no command, even after a login with a key: do_pwchange in OpenSSH's session.c.
_PASSWORD_EXPIRED = "Password change required but no TTY available."


# -- Host keys


class HostKeyMismatch(HostError):
    """Machines' host keys differ from known_hosts; `commands` remove the stored keys.

    The cause is either an attacker or a new machine that has an old machine's address. Only the
    user can decide which.
    """

    def __init__(self, machines: str, keys: str, commands: str) -> None:
        self.keys = keys
        self.commands = commands
        hint = advise("if a provider gave an old address to a new machine:", commands)
        super().__init__("trust", machines, f"known_hosts has other keys than {keys}", hint)


@frozen_dataclass
class KnownHosts:
    """The files in which ssh looks for one machine's key, the cluster's own first."""

    name: str  # the machine, as it appears in them
    files: tuple[str, ...]

    def known_key(self) -> str:
        """Return the machine's known host key, as `ED25519 SHA256:…`; "" if none is known."""
        for file in self.files:
            # The key of a certificate authority, `line 1 CA`, is not the machine's own.
            keys = re.findall(r"line \d+ *\n\S+ (\S+ SHA256:\S+)", self._entries(file, "-l"))
            if keys:
                return ", ".join(keys)
        return ""

    def rejection(self, machine: str, message: str) -> HostError:
        """Return the error for a host key that ssh rejected with this message."""
        if "has changed" not in message:  # it is unknown, or revoked
            reason = message.splitlines()[-2:][0]  # the last line only says that it failed
            hint = f"you can add a machine's key to {self.files[0]} before the first login"
            return HostError("log in to", machine, reason, hint)
        commands = []
        for file in self.files:
            if self._entries(file):
                commands.append(shell_command("ssh-keygen", "-R", self.name, "-f", file))
        [present_key] = re.findall(r"^SHA256:[\w+/]+", message, re.MULTILINE)[:1] or ["its own"]
        return HostKeyMismatch(machine, present_key, " && ".join(commands))

    def replace_key(self, line: str) -> list[str]:
        """Write this line to the cluster's file, and to every other file that lists the machine.

        Returns those files. The old key is removed from all files before the new key is added to
        any: ssh accepts a key that is in any one file, so the rest would never be corrected after
        an interruption.
        """
        files = [self.files[0], *(file for file in self.files[1:] if self._entries(file))]
        for file in files:
            self.remove_from(file)
        for file in reversed(files):
            try:
                with open(file, "ab+") as known_hosts:
                    known_hosts.seek(0)
                    is_last_line_open = known_hosts.read()[-1:] not in (b"", b"\n")
                    known_hosts.write((f"\n{line}" if is_last_line_open else line).encode())
            except OSError as error:
                raise HostError("write", file, error) from error
        return files

    def remove_from(self, file: str) -> None:
        """Remove the machine's keys from a file; raises HostError."""
        if not self._entries(file):
            return
        subprocesses.run("ssh-keygen", "-R", self.name, "-f", file)
        if file == self.files[0]:  # ssh-keygen's copy does not belong in the cluster's directory
            with contextlib.suppress(OSError):
                os.unlink(f"{file}.old")

    def _entries(self, file: str, *options: str) -> str:
        """Return a file's entries for the machine; "" if there are none, or no such file."""
        try:
            return subprocesses.run("ssh-keygen", *options, "-F", self.name, "-f", file)
        except HostError:
            return ""


# -- Running commands


@frozen_dataclass
class _LoginSettings:
    """The user's SSH configuration for a machine: ssh_config(5)."""

    host: str  # its address or DNS name, with any alias resolved
    name: str  # as it appears in known_hosts files, such as `[192.0.2.1]:2222`
    user_files: tuple[str, ...]  # the user's own known hosts
    global_files: tuple[str, ...]
    is_strict: bool  # an unknown key is refused
    has_proxy: bool  # such as a bastion
    text: str  # all settings, as `ssh -G` prints them


class SshClient:
    """Runs commands as root on machines, each given as [USER@]HOST[:PORT]."""

    def __init__(self, known_hosts: Path) -> None:
        """Host keys that are seen for the first time are stored in `known_hosts`.

        That file is used in addition to the user's own. ssh rejects a machine if these files have
        keys for it, but not the one that it presents.
        """
        pipes.raise_open_file_limit()
        self._known_hosts = str(known_hosts)
        self._logins: dict[str, _LoginSettings] = {}
        self._host_keys: dict[str, str] = {}
        self._connections: dict[str, Connection] = {}
        self._locks: dict[str, threading.RLock] = {}

    def prepare(self, machine: str, first_call: Call | None, *first_read: str) -> None:
        """Begin to log in, and to make the first call, while the caller is still loading.

        Without a call, only Python is started, and only on an open connection. On such a
        connection, `nodeagent FIRST_READ` starts too, without waiting for Python. Both must change
        and reveal nothing. The first `run_call` that asks for either returns its result.

        This does nothing if the host key is new, which has to be reported.
        """
        answer: Future[RemoteResult] = Future()

        def wait_for_answer(deadline: float) -> RemoteResult:
            if not wait([answer], deadline - time.monotonic()).done:
                raise TimeoutError
            return answer.result()

        def start() -> None:
            with self._lock(machine):
                if machine in self._connections or not self.known_host_key(machine):
                    return
                connection = self._connection(machine)
                if first_read and connection.is_unconfirmed:
                    connection.started.append(self._start_nodeagent(machine, first_read))
                if first_call or connection.is_unconfirmed:
                    connection.keep(self._new_interpreter(machine))
                if first_call is None:
                    return
                connection.started.append((first_call, wait_for_answer))
            answer.set_result(self._run_call(machine, first_call, 3 * CONNECT_TIMEOUT_S))

        def run() -> None:
            try:
                start()
            except Exception as error:  # noqa: BLE001  the first call raises it again
                answer.set_exception(error)

        threading.Thread(target=run, daemon=True).start()

    def _start_nodeagent(self, machine: str, words: tuple[str, ...]) -> connections.StartedCall:
        command = self._ssh_command(machine, 'exec "$@"', (str(paths.LAUNCHER), *words))
        ssh = pipes.PipedProgram(command)

        def wait_for_answer(deadline: float) -> RemoteResult:
            with contextlib.closing(ssh):
                result = self._explained(machine, ssh.wait(deadline))
            return RemoteResult(0, json_records.dump(result), "")

        return Call.of(remote_programs.run_nodeagent, words), wait_for_answer

    def run_call(self, machine: str, call: Call, *, timeout_s: float) -> RemoteResult:
        """See `RemoteShell`. A user other than root needs sudo without a password."""
        with self._lock(machine):
            wait_for_answer = self._connection(machine).take_started(call)
        if wait_for_answer is None:
            return self._run_call(machine, call, timeout_s)
        with _as_host_errors(machine, timeout_s):
            return wait_for_answer(time.monotonic() + timeout_s)

    def _run_call(self, machine: str, call: Call, timeout_s: float) -> RemoteResult:
        deadline = time.monotonic() + timeout_s
        with _as_host_errors(machine, timeout_s):
            python, _ = self._start(machine, call, deadline, is_stream=False)
            with _closed_on_error(python):
                result = python.result(deadline)
        self._connection(machine).keep(python)
        return self._explained(machine, result)

    def open_pipe(self, machine: str, call: Call, *, timeout_s: float) -> SshPipe:
        deadline = time.monotonic() + timeout_s
        with _as_host_errors(machine, timeout_s):
            python, has_started = self._start(machine, call, deadline, is_stream=True)
            if not has_started:
                with contextlib.closing(python.ssh):
                    result = self._explained(machine, python.ssh.wait(deadline))
                raise HostError("run a command on", machine, result.last_line[:200])
        return SshPipe(machine, python.ssh)

    def _start(
        self, machine: str, call: Call, deadline: float, *, is_stream: bool
    ) -> tuple[Interpreter, bool]:
        """Return the session of a call, and whether it has started."""
        connection = self._connection(machine)
        start_deadline = deadline
        if connection.is_unconfirmed:
            start_deadline = time.monotonic() + connections.MAX_SILENCE_S
        python = connection.take_interpreter() or self._new_interpreter(machine)
        try:
            with _closed_on_error(python):
                has_started = python.start(call, deadline, start_deadline, is_stream=is_stream)
        except NotStartedError:  # a connection's first call only reads, so it can be repeated
            connection.abandon()
            python = self._new_interpreter(machine)
            with _closed_on_error(python):
                has_started = python.start(call, deadline, deadline, is_stream=is_stream)
        connection.is_unconfirmed = False
        return python, has_started

    def _new_interpreter(self, machine: str) -> Interpreter:
        return Interpreter(self._ssh_command(machine, 'exec "$@"', interpreter.server_command()))

    def run_script(
        self, machine: str, script: str, *arguments: str, stdin: bytes = b"", timeout_s: float
    ) -> RemoteResult:
        """See `RemoteShell`. A user other than root needs sudo without a password."""
        deadline = time.monotonic() + timeout_s
        command = self._confirmed_command(machine, script, arguments)
        with (
            _as_host_errors(machine, timeout_s),
            contextlib.closing(pipes.PipedProgram(command)) as ssh,
        ):
            ssh.send(stdin, is_last=True)
            result = ssh.wait(deadline)
        return self._explained(machine, result)

    def _explained(self, machine: str, result: RemoteResult) -> RemoteResult:
        """Return a result, or raise the error for a login that has failed."""
        exit_code = result.exit_code
        if exit_code and _SUDO_WANTS_PASSWORD.match(result.last_line):
            hint: Line = (
                f"give {Login.parse(machine).user} sudo without a password, or log in as root"
            )
            reason = result.last_line[:MAX_MESSAGE_CHARACTERS]
            raise HostError("run a command on", machine, reason, hint)
        if other_user := _NAMES_OTHER_USER.match(result.output):
            self._connection(machine).abandon()  # it keeps the settings that it was opened with
            hint = f"write its login as {other_user[1]}@{machine.rpartition('@')[2]}"
            raise HostError("log in to", machine, f"it asks for the user {other_user[1]}", hint)
        if exit_code and _PASSWORD_EXPIRED in result.errors:
            self._connection(machine).abandon()  # it would be refused after the change, too
            login = Login.parse(machine)
            hint = advise("log in once to set a new one, and run this again:", login.command_line())
            cause = f"the password of {login.user} has expired"
            raise HostError("log in to", machine, cause, hint)
        if result.output.startswith(_ASKS_TO_WAIT):
            self._connection(machine).abandon()
            raise LoginError("log in to", machine, result.output.strip()[:MAX_MESSAGE_CHARACTERS])
        if exit_code != SSH_ERROR_EXIT_CODE:
            return result
        if result.last_line.endswith("verification failed."):
            raise self._known_hosts_of(machine).rejection(machine, result.errors.strip())
        hint = advise("try:", Login.parse(machine).command_line())
        if "Permission denied" in result.last_line:
            hint = advise(hint).after("run ssh-add if your key has a passphrase, or ")
        raise LoginError("log in to", machine, result.last_line[:MAX_MESSAGE_CHARACTERS], hint)

    def interact(self, machine: str, *command: str, has_terminal: bool) -> int:
        """Run a program with this process's three streams; return its exit code, or ssh's 255.

        Nothing is filtered, as when the user runs ssh: the output may be binary, or for an editor.
        """
        ssh = self._confirmed_command(machine, 'exec "$@"', command)
        if has_terminal:
            ssh[ssh.index("-T")] = "-t"
        try:
            exit_code = subprocess.call(ssh)
        except OSError as error:
            raise HostError("run", "ssh", error) from error
        return exit_code if exit_code >= 0 else 128 - exit_code  # as shells report a signal

    def _confirmed_command(self, machine: str, script: str, arguments: Sequence[str]) -> list[str]:
        """Return ssh's command line, after a test of any connection of an earlier command."""
        if self._connection(machine).is_unconfirmed:
            self.run_call(machine, Call.of(remote_programs.ping), timeout_s=3 * CONNECT_TIMEOUT_S)
        return self._ssh_command(machine, script, arguments)

    def _connection(self, machine: str) -> Connection:
        with self._lock(machine):
            if machine not in self._connections:
                login, key = self._login_settings(machine), self.known_host_key(machine)
                identity = f"{os.path.abspath(self._known_hosts)}\n{key}\n{login.text}"
                # A new key has yet to be recorded. A proxy stays in the process group of the
                # command that started it, so Ctrl-C there would end the other commands' sessions.
                is_shared = key and not login.has_proxy
                self._connections[machine] = Connection(identity if is_shared else None)
            return self._connections[machine]

    def _lock(self, machine: str) -> threading.RLock:
        return self._locks.setdefault(machine, threading.RLock())

    def _forget_connection(self, machine: str) -> None:
        self._connections.pop(machine, None)
        self._host_keys.pop(machine, None)

    def _ssh_command(self, machine: str, script: str, arguments: Sequence[str]) -> list[str]:
        login = Login.parse(machine)
        settings = self._login_settings(machine)
        files = " ".join(f'"{file}"' for file in (self._known_hosts, *settings.user_files))
        return [
            *("ssh", "-T", "-a", "-x"),  # no terminal, no agent, no display
            *login.port_option,
            *("-o", "BatchMode=yes", "-o", f"ConnectTimeout={CONNECT_TIMEOUT_S}"),
            *("-o", f"StrictHostKeyChecking={'yes' if settings.is_strict else 'accept-new'}"),
            *("-o", f"UserKnownHostsFile={files}"),  # the first one gets new keys
            *("-o", "ServerAliveInterval=15", "-o", "LogLevel=ERROR"),
            # One connection for all commands: `ufw limit ssh` refuses the sixth in 30 s.
            *self._connection(machine).options,
            *("--", login.destination, remote_command(login.destination, script, arguments)),
        ]

    def known_host_key(self, machine: str) -> str:
        """Return the machine's known host key, as `ED25519 SHA256:…`; "" if none is known."""
        with self._lock(machine):
            if not self._host_keys.get(machine):
                self._host_keys[machine] = self._known_hosts_of(machine).known_key()
            return self._host_keys[machine]

    def replace_host_key(self, machine: str) -> list[str]:
        """Replace the known host key with the machine's current key; return the changed files.

        The user's own files, which Docker's client reads, are updated only if they contain the old
        key. Raises HostError if it does not answer, or if the user's SSH configuration forbids new
        keys.
        """
        login = self._login_settings(machine)
        known_hosts = KnownHosts(login.name, (self._known_hosts, *login.user_files))
        if login.is_strict:
            hint = f"write its new key into {self._known_hosts}, as ssh-keyscan prints it"
            raise HostError("trust", machine, "you have set StrictHostKeyChecking", hint)
        line = self._fetch_host_key(machine)
        self._forget_connection(machine)
        return known_hosts.replace_key(line)

    def forget_host_key(self, machine: str) -> None:
        """Remove the machine's key from the cluster's known_hosts, and not from the user's."""
        self._forget_connection(machine)
        self._known_hosts_of(machine).remove_from(self._known_hosts)

    def _fetch_host_key(self, machine: str) -> str:
        """Return the machine's current key, as a line of known_hosts; raises HostError.

        Unlike ssh-keyscan, ssh passes through the user's jump hosts. It does not log in.
        """
        from tempfile import TemporaryDirectory  # it is slow to load

        with TemporaryDirectory(prefix="nodeagent-") as directory:
            file = Path(directory, "known_hosts")
            file.touch()
            program, *arguments = self._ssh_command(machine, "true", ())
            first_options = [  # of an option's values, ssh takes the first
                *("-o", f'UserKnownHostsFile="{file}"', "-o", "GlobalKnownHostsFile=/dev/null"),
                *("-o", "ControlPath=none", "-o", "PreferredAuthentications=none"),
            ]
            command = [program, *first_options, *arguments]
            result = subprocesses.run_to_end("ssh", command, 3 * CONNECT_TIMEOUT_S)
            line = file.read_text("utf-8")
        if not line:
            reason = RemoteResult(result.returncode, "", result.stderr).last_line
            raise LoginError("read the host key of", machine, reason[:MAX_MESSAGE_CHARACTERS])
        return line

    def _known_hosts_of(self, machine: str) -> KnownHosts:
        login = self._login_settings(machine)
        return KnownHosts(login.name, (self._known_hosts, *login.user_files, *login.global_files))

    def _login_settings(self, machine: str) -> _LoginSettings:
        """Return the settings with which ssh would log in there; this makes no connection.

        Raises HostError if ssh is missing, or cannot read its configuration.
        """
        if machine not in self._logins:
            login = Login.parse(machine)
            try:
                printed = subprocesses.run("ssh", "-G", *login.port_option, "--", login.destination)
            except HostError as error:
                is_missing = isinstance(error.__cause__, FileNotFoundError)
                hint = "install openssh-client" if is_missing else ""
                raise HostError("run", "ssh", error.cause, hint) from error
            settings = {key.lower(): value for key, value in re.findall(r"(\S+) (.*)", printed)}
            host = settings.get("hostname", login.host)
            port = settings.get("port", "22")
            name = host if port == "22" else f"[{host}]:{port}"
            self._logins[machine] = _LoginSettings(
                host=host,
                name=settings.get("hostkeyalias") or name,
                user_files=_parse_file_list(settings.get("userknownhostsfile", "")),
                global_files=_parse_file_list(settings.get("globalknownhostsfile", "")),
                is_strict=settings.get("stricthostkeychecking") in ("true", "yes"),
                has_proxy="proxyjump" in settings or "proxycommand" in settings,
                text=printed,
            )
        return self._logins[machine]

    def is_port_reachable(self, machine: str, port: int) -> bool:
        """Whether packets to a port get through all firewalls, even if nothing listens on it."""
        host = self._login_settings(machine).host
        try:
            connection = socket.create_connection((host, port), timeout=PROBE_TIMEOUT_S)
            connection.close()
        except (ConnectionRefusedError, ConnectionResetError):  # reset: a listener is closing
            return True
        except OSError:
            return False
        return True


@contextlib.contextmanager
def _as_host_errors(machine: str, timeout_s: float) -> Iterator[None]:
    try:
        yield
    except TimeoutError as error:
        raise HostError("run a command on", machine, f"no end within {timeout_s:.0f} s") from error
    except pipes.OutputTooLargeError as error:
        reason = f"its answer is longer than {pipes.MAX_OUTPUT_BYTES // 2**20} MiB"
        raise HostError("run a command on", machine, reason) from error
    except OSError as error:
        raise HostError("run", "ssh", error) from error


@contextlib.contextmanager
def _closed_on_error(python: Interpreter) -> Iterator[None]:
    """End the session after any error, even Ctrl-C, so that the function can notice it."""
    try:
        yield
    except BaseException:
        python.ssh.close()
        raise


def remote_command(destination: str, script: str, arguments: Sequence[str]) -> str:
    """Return the command line for the machine's login shell; all quoting is done here."""
    if destination.startswith(f"{DEFAULT_USER}@"):
        return shlex.join(["sh", "-c", script, "sh", *arguments])
    # sudo's `secure_path` may lack the directory of the command `nodeagent`, as in Debian sid.
    script = f'PATH="$PATH:/usr/local/bin"; {script}'
    return shlex.join(["sudo", "-n", "sh", "-c", script, "sh", *arguments])


def _parse_file_list(setting: str) -> tuple[str, ...]:
    """Parse a list of files from `ssh -G`, which does not quote paths that have spaces."""
    files = re.split(r" (?=[/~])", setting)
    return tuple(file for file in files if file not in ("", "none"))
