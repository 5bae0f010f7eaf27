"""Runs commands on other machines with OpenSSH's client, using the user's keys and settings.

`bootstrap` uses it to copy user-data to machines. ssh never prompts for a password: if the user's
keys and agent are not accepted, it fails at once, with the command that shows why.

The machine at an address may be hostile. So its host key is checked, neither the agent nor X11 is
forwarded to it, the size of its output is limited, and nothing that we send can be interpreted as a
command.
"""

from __future__ import annotations

import os
import re
import selectors
import shlex
import socket
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from nodeagent.errors import HostError, HostKeyMismatch, LoginError
from nodeagent.machine.adapters import subprocesses

CONNECT_TIMEOUT_S = 10
CONTROL_PERSIST_S = 20  # how long an idle connection stays open for the next command
PROBE_TIMEOUT_S = 3.0  # for a connection that only shows whether a port is filtered
SSH_ERROR_EXIT_CODE = 255  # ssh(1): for its own errors, as opposed to the command's
MAX_OUTPUT_BYTES = 4 * 2**20  # of output; the longest describes how an Engine was installed
MAX_MESSAGE_CHARACTERS = 300  # of a machine's own error message
CHUNK_BYTES = 2**16  # read at once


@dataclass(frozen=True)
class _LoginSettings:
    """The user's SSH configuration for a machine: ssh_config(5)."""

    host: str  # its address or DNS name, with any alias resolved
    name: str  # as it appears in known_hosts files, such as `[192.0.2.1]:2222`
    user_files: tuple[str, ...]  # the user's own known hosts
    global_files: tuple[str, ...]
    is_strict: bool  # an unknown key is refused


class SshClient:
    """Runs commands as root on machines, each given as ADDRESS or USER@ADDRESS."""

    def __init__(self, known_hosts: Path) -> None:
        """Host keys that are seen for the first time are stored in `known_hosts`.

        That file is used in addition to the user's own. ssh rejects a machine if these files have
        keys for it, but not the one that it presents.
        """
        self._known_hosts = str(known_hosts)
        self._logins: dict[str, _LoginSettings] = {}
        self._sockets = TemporaryDirectory(prefix="nodeagent-")  # for the control sockets

    def run(
        self, machine: str, script: str, *arguments: str, stdin: bytes = b"", timeout_s: float
    ) -> str:
        """Run a shell script there and return what it printed; `stdin` is its standard input.

        The arguments are its `$1`, `$2` and so on, whatever characters they contain. A user other
        than root needs sudo without a password. Raises LoginError when ssh gets no session, and
        HostError when the host key differs from the known one, or when the script fails; in that
        case with the last line of its output.
        """
        destination = _destination(machine)
        login = self._login_settings(machine)
        files = " ".join(f'"{file}"' for file in (self._known_hosts, *login.user_files))
        command = [
            *("ssh", "-T", "-a", "-x"),  # no terminal, no agent, no display
            *("-o", "BatchMode=yes", "-o", f"ConnectTimeout={CONNECT_TIMEOUT_S}"),
            *("-o", f"StrictHostKeyChecking={'yes' if login.is_strict else 'accept-new'}"),
            *("-o", f"UserKnownHostsFile={files}"),  # the first one gets new keys
            *("-o", "ServerAliveInterval=15", "-o", "LogLevel=ERROR"),
            # One connection for all commands: `ufw limit ssh` refuses the sixth in 30 s.
            *("-o", "ControlMaster=auto", "-o", f"ControlPersist={CONTROL_PERSIST_S}"),
            *("-o", f"ControlPath={self._sockets.name}/%C"),
            *("--", destination, remote_command(destination, script, arguments)),
        ]
        try:
            exit_code, output, errors = _run_with_output_limit(command, stdin, timeout_s)
        except subprocess.TimeoutExpired as error:
            reason = f"no end within {timeout_s:.0f} s"
            raise HostError("run a command on", machine, reason) from error
        except _OutputTooLargeError as error:
            reason = (
                f"it answers with more than {MAX_OUTPUT_BYTES // 2**20} MiB, which no node does"
            )
            raise HostError("run a command on", machine, reason) from error
        except OSError as error:
            raise HostError("run", "ssh", error) from error
        if exit_code == 0:
            return output.decode("utf-8", "replace")
        message = (errors or output).decode("utf-8", "replace").strip()
        if exit_code == SSH_ERROR_EXIT_CODE and message.endswith("verification failed."):
            raise self._host_key_error(machine, message)
        lines = message.splitlines() or [f"exit status {exit_code}"]
        last_line = lines[-1][:MAX_MESSAGE_CHARACTERS]
        if exit_code == SSH_ERROR_EXIT_CODE:
            raise LoginError("log in to", machine, last_line, f"try: ssh {destination}")
        raise HostError("set up", machine, last_line)

    def known_host_key(self, machine: str) -> str:
        """Return the machine's known host key, as `ED25519 SHA256:…`; "" if none is known."""
        login = self._login_settings(machine)
        for file in (self._known_hosts, *login.user_files, *login.global_files):
            found = _find_known_host(login.name, file, "-l")
            # The key of a certificate authority, `line 1 CA`, is not the machine's own.
            keys = re.findall(r"line \d+ *\n\S+ (\S+ SHA256:\S+)", found)
            if keys:
                return ", ".join(keys)
        return ""

    def _login_settings(self, machine: str) -> _LoginSettings:
        """Return the settings with which ssh would log in there; this makes no connection.

        Raises HostError if ssh is missing, or cannot read its configuration.
        """
        if machine not in self._logins:
            try:
                printed = subprocesses.run("ssh", "-G", "--", _destination(machine))
            except HostError as error:
                is_missing = isinstance(error.__cause__, FileNotFoundError)
                hint = "install openssh-client" if is_missing else ""
                raise HostError("run", "ssh", error.cause, hint) from error
            settings = dict(line.partition(" ")[::2] for line in printed.splitlines())
            host = settings.get("hostname", machine.rpartition("@")[2])
            port = settings.get("port", "22")
            name = host if port == "22" else f"[{host}]:{port}"
            self._logins[machine] = _LoginSettings(
                host=host,
                name=settings.get("hostkeyalias") or name,
                user_files=_parse_file_list(settings.get("userknownhostsfile", "")),
                global_files=_parse_file_list(settings.get("globalknownhostsfile", "")),
                is_strict=settings.get("stricthostkeychecking") in ("true", "yes"),
            )
        return self._logins[machine]

    def _host_key_error(self, machine: str, message: str) -> HostError:
        """Return the error for a host key that ssh rejected with this message."""
        if "has changed" not in message:  # it is unknown, or revoked
            reason = message.splitlines()[-2:][0]  # the last line only says that it failed
            hint = f"{self._known_hosts} can have a machine's key before the first login"
            return HostError("log in to", machine, reason, hint)
        login = self._login_settings(machine)
        commands = []
        for file in (self._known_hosts, *login.user_files, *login.global_files):
            if _find_known_host(login.name, file):
                commands.append(shlex.join(["ssh-keygen", "-R", login.name, "-f", file]))
        [present_key] = re.findall(r"^SHA256:[\w+/]+", message, re.MULTILINE)[:1] or ["its own"]
        return HostKeyMismatch(machine, present_key, " && ".join(commands))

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


def _destination(machine: str) -> str:
    return machine if "@" in machine else f"root@{machine}"


def remote_command(destination: str, script: str, arguments: Sequence[str]) -> str:
    """Return the command line for the machine's login shell; all quoting is done here."""
    words = ["sh", "-c", script, "sh", *arguments]
    if not destination.startswith("root@"):
        words = ["sudo", "-n", *words]
    return shlex.join(words)


def _parse_file_list(setting: str) -> tuple[str, ...]:
    """Parse a list of files from `ssh -G`, which does not quote paths that have spaces."""
    files = re.split(r" (?=[/~])", setting)
    return tuple(file for file in files if file not in ("", "none"))


def _find_known_host(name: str, file: str, *options: str) -> str:
    """Return a known_hosts file's entries for a machine; "" if there are none, or no such file."""
    try:
        return subprocesses.run("ssh-keygen", *options, "-F", name, "-f", file)
    except HostError:
        return ""


class _OutputTooLargeError(Exception):
    """The other side has sent more than MAX_OUTPUT_BYTES."""


def _run_with_output_limit(
    command: Sequence[str], stdin: bytes, timeout_s: float
) -> tuple[int, bytes, bytes]:
    """Run a program; return its exit code, its standard output and its standard error.

    Unlike subprocess.run, it kills a program that writes more than MAX_OUTPUT_BYTES, and raises
    _OutputTooLargeError.
    """
    deadline = time.monotonic() + timeout_s
    with (
        os.fdopen(os.memfd_create("stdin"), "w+b") as input_file,  # in memory: it may hold keys
        selectors.DefaultSelector() as selector,
    ):
        input_file.write(stdin)
        input_file.seek(0)
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=input_file, stdout=pipe, stderr=pipe) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            received = {process.stdout.fileno(): b"", process.stderr.fileno(): b""}
            for descriptor in received:
                selector.register(descriptor, selectors.EVENT_READ)
            try:
                while selector.get_map():
                    for key, _ in selector.select(deadline - time.monotonic()):
                        chunk = os.read(key.fd, CHUNK_BYTES)
                        received[key.fd] += chunk
                        if not chunk:
                            selector.unregister(key.fd)
                        if len(received[key.fd]) > MAX_OUTPUT_BYTES:
                            raise _OutputTooLargeError
                    if time.monotonic() >= deadline:
                        raise subprocess.TimeoutExpired(command, timeout_s)
                exit_code = process.wait(deadline - time.monotonic())
            except BaseException:
                process.kill()
                raise
    output, errors = received.values()
    return exit_code, output, errors
