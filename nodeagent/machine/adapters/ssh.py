"""Other machines, by OpenSSH's own client, with the keys and the settings of its user.

`bootstrap` uses it to bring machines their user-data. ssh is never asked for a password: what the
user's keys and agent do not open fails at once, with the command that shows why.

Who answers at an address may be a stranger. So a machine is known by its key, no agent and no
display is passed on to it, and it can neither answer without end nor have a word of ours run as a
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

from nodeagent.errors import AnotherKey, HostError, NotReached
from nodeagent.machine.adapters import subprocesses

CONNECT_S = 10
KEPT_S = 20  # for which a connection waits for the next command
PROBE_S = 3.0  # for a connection that only shows whether a port is filtered
FAILED = 255  # ssh(1): its own errors, as against those of the command
MAX_BYTES = 4 * 2**20  # of an answer; the longest tells how a Docker Engine was installed
MAX_WORDS = 300  # characters of a machine's own message
PIECE = 2**16  # bytes that are read or written at once


@dataclass(frozen=True)
class _Login:
    """What the user's configuration says about a machine: ssh_config(5)."""

    host: str  # its address or its name in DNS, whatever its user calls it
    name: str  # by which files of known hosts have it, such as `[192.0.2.1]:2222`
    user_files: tuple[str, ...]  # the user's own known hosts
    global_files: tuple[str, ...]
    is_strict: bool  # an unknown key is refused


class SshClient:
    """Runs commands as root on machines, each given as ADDRESS or USER@ADDRESS."""

    def __init__(self, known_hosts: Path) -> None:
        """Keys that are met for the first time are kept in `known_hosts`.

        They count beside the user's own. ssh refuses a machine of which these files have other keys
        and not its present one.
        """
        self._known_hosts = str(known_hosts)
        self._logins: dict[str, _Login] = {}
        self._sockets = TemporaryDirectory(prefix="nodeagent-")  # of the connections that are kept

    def run(
        self, machine: str, script: str, *arguments: str, stdin: bytes = b"", timeout_s: float
    ) -> str:
        """Run a shell script there and return what it printed; `stdin` is its standard input.

        The arguments are its `$1`, `$2` and so on, whatever characters they have. Any other user
        than root has to have sudo without a password. Raises NotReached when ssh gets no session,
        and HostError when another key answers than the known one, or the script fails; then with
        the last line of its message.
        """
        destination = _destination(machine)
        login = self._login(machine)
        files = " ".join(f'"{file}"' for file in (self._known_hosts, *login.user_files))
        command = [
            *("ssh", "-T", "-a", "-x"),  # no terminal, no agent, no display
            *("-o", "BatchMode=yes", "-o", f"ConnectTimeout={CONNECT_S}"),
            *("-o", f"StrictHostKeyChecking={'yes' if login.is_strict else 'accept-new'}"),
            *("-o", f"UserKnownHostsFile={files}"),  # the first one gets new keys
            *("-o", "ServerAliveInterval=15", "-o", "LogLevel=ERROR"),
            # One connection for all commands: `ufw limit ssh` refuses the sixth in 30 s.
            *("-o", "ControlMaster=auto", "-o", f"ControlPersist={KEPT_S}"),
            *("-o", f"ControlPath={self._sockets.name}/%C"),
            *("--", destination, remote_command(destination, script, arguments)),
        ]
        try:
            exit_code, output, errors = _converse(command, stdin, timeout_s)
        except subprocess.TimeoutExpired as error:
            reason = f"no end within {timeout_s:.0f} s"
            raise HostError("run a command on", machine, reason) from error
        except _EndlessError as error:
            reason = f"it answers with more than {MAX_BYTES // 2**20} MiB, which no node does"
            raise HostError("run a command on", machine, reason) from error
        except OSError as error:
            raise HostError("run", "ssh", error) from error
        if exit_code == 0:
            return output.decode("utf-8", "replace")
        message = (errors or output).decode("utf-8", "replace").strip()
        if exit_code == FAILED and message.endswith("verification failed."):
            raise self._distrust(machine, message)
        lines = message.splitlines() or [f"exit status {exit_code}"]
        last_line = lines[-1][:MAX_WORDS]
        if exit_code == FAILED:
            raise NotReached("log in to", machine, last_line, f"try: ssh {destination}")
        raise HostError("set up", machine, last_line)

    def known_key(self, machine: str) -> str:
        """Return the key by which the machine is known, as `ED25519 SHA256:…`; "" for none."""
        login = self._login(machine)
        for file in (self._known_hosts, *login.user_files, *login.global_files):
            found = _find(login.name, file, "-l")
            # That of an authority, `line 1 CA`, is no key of the machine's own.
            keys = re.findall(r"line \d+ *\n\S+ (\S+ SHA256:\S+)", found)
            if keys:
                return ", ".join(keys)
        return ""

    def _login(self, machine: str) -> _Login:
        """Ask ssh how it would log in there; that connects to nobody.

        Raises HostError where ssh is missing, or cannot read its configuration.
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
            self._logins[machine] = _Login(
                host=host,
                name=settings.get("hostkeyalias") or name,
                user_files=_files(settings.get("userknownhostsfile", "")),
                global_files=_files(settings.get("globalknownhostsfile", "")),
                is_strict=settings.get("stricthostkeychecking") in ("true", "yes"),
            )
        return self._logins[machine]

    def _distrust(self, machine: str, message: str) -> HostError:
        """Return the error for a key that ssh did not accept, by ssh's own message."""
        if "has changed" not in message:  # it is unknown, or revoked
            reason = message.splitlines()[-2:][0]  # the last line only says that it failed
            hint = f"{self._known_hosts} can have a machine's key before the first login"
            return HostError("log in to", machine, reason, hint)
        login = self._login(machine)
        commands = []
        for file in (self._known_hosts, *login.user_files, *login.global_files):
            if _find(login.name, file):
                commands.append(shlex.join(["ssh-keygen", "-R", login.name, "-f", file]))
        [present_key] = re.findall(r"^SHA256:[\w+/]+", message, re.MULTILINE)[:1] or ["its own"]
        return AnotherKey(machine, present_key, " && ".join(commands))

    def is_open(self, machine: str, port: int) -> bool:
        """Whether packets to a port on which nobody listens get through, past any firewall."""
        host = self._login(machine).host
        try:
            connection = socket.create_connection((host, port), timeout=PROBE_S)
            connection.close()
        except (ConnectionRefusedError, ConnectionResetError):  # the latter as a listener ends
            return True
        except OSError:
            return False
        return True


def _destination(machine: str) -> str:
    return machine if "@" in machine else f"root@{machine}"


def remote_command(destination: str, script: str, arguments: Sequence[str]) -> str:
    """Return what the machine's login shell reads: all that goes to one is quoted here."""
    words = ["sh", "-c", script, "sh", *arguments]
    if not destination.startswith("root@"):
        words = ["sudo", "-n", *words]
    return shlex.join(words)


def _files(setting: str) -> tuple[str, ...]:
    """Read a list of files as `ssh -G` prints it, without quotes around those with spaces."""
    files = re.split(r" (?=[/~])", setting)
    return tuple(file for file in files if file not in ("", "none"))


def _find(name: str, file: str, *options: str) -> str:
    """Return what a file of known hosts has about a machine; "" for nothing, or without a file."""
    try:
        return subprocesses.run("ssh-keygen", *options, "-F", name, "-f", file)
    except HostError:
        return ""


class _EndlessError(Exception):
    """The other side has sent more than MAX_BYTES."""


def _converse(command: Sequence[str], stdin: bytes, timeout_s: float) -> tuple[int, bytes, bytes]:
    """Run a program; return its exit code, and what it wrote to standard output and error.

    As subprocess.run, but a program that writes more than MAX_BYTES is ended: _EndlessError.
    """
    deadline = time.monotonic() + timeout_s
    with (
        os.fdopen(os.memfd_create("stdin"), "w+b") as given,  # in memory: it may hold keys
        selectors.DefaultSelector() as selector,
    ):
        given.write(stdin)
        given.seek(0)
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=given, stdout=pipe, stderr=pipe) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            received = {process.stdout.fileno(): b"", process.stderr.fileno(): b""}
            for descriptor in received:
                selector.register(descriptor, selectors.EVENT_READ)
            try:
                while selector.get_map():
                    for key, _ in selector.select(deadline - time.monotonic()):
                        piece = os.read(key.fd, PIECE)
                        received[key.fd] += piece
                        if not piece:
                            selector.unregister(key.fd)
                        if len(received[key.fd]) > MAX_BYTES:
                            raise _EndlessError
                    if time.monotonic() >= deadline:
                        raise subprocess.TimeoutExpired(command, timeout_s)
                exit_code = process.wait(deadline - time.monotonic())
            except BaseException:
                process.kill()
                raise
    output, errors = received.values()
    return exit_code, output, errors
