"""Reads files and runs programs, for the functions that calls.py runs on a machine."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from nodeagent.core import paths
from nodeagent.machine.ssh.login import RemoteResult

COMMAND_NOT_FOUND = 127  # as in a shell
SUCCESS = RemoteResult(0, "", "")
_TIMEOUT_S = 20
_LISTENING_STATES = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}  # in /proc/net


def ping() -> None:
    """Do nothing: the answer shows that the connection works."""


def run_nodeagent(words: Sequence[str], stdin: bytes = b"") -> RemoteResult:
    """Run the machine's own release of nodeagent."""
    return run_to_end(paths.LAUNCHER, *words, stdin=stdin)


def run_to_end(*words: object, stdin: bytes = b"", directory: str | None = None) -> RemoteResult:
    """Run a program without a time limit. It continues if the user's command ends."""
    command = [str(word) for word in words]
    try:
        ended = subprocess.run(command, input=stdin, cwd=directory, capture_output=True)
    except FileNotFoundError:
        name = os.path.basename(command[0])
        return RemoteResult(COMMAND_NOT_FOUND, "", f"{name} is not installed")
    output, errors = (each.decode("utf-8", "replace") for each in (ended.stdout, ended.stderr))
    code = ended.returncode
    return RemoteResult(code if code >= 0 else 128 - code, output, errors)


def become(command: Sequence[str]) -> NoReturn:
    """Run a program on the input and output of a pipe."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and that is inherited
    try:
        os.execvp(command[0], list(command))
    except FileNotFoundError:
        print(os.path.basename(command[0]), "is not installed", file=sys.stderr, flush=True)
        os._exit(COMMAND_NOT_FOUND)


@contextlib.contextmanager
def staged(files: Mapping[str, str]) -> Iterator[str]:
    """Yield a private directory with these files. It is in memory, so a power cut leaves none."""
    from tempfile import TemporaryDirectory  # it is slow to load

    with TemporaryDirectory(prefix="nodeagent-push.", dir=paths.RUN.parent) as directory:
        for name, text in files.items():
            file = Path(directory, name)
            file.touch(0o600)
            file.write_text(text, "utf-8", "surrogateescape")
        yield directory


def has_ufw() -> bool:
    return "ENABLED=yes" in read_text("/etc/ufw/ufw.conf")


def read_bytes(path: object) -> bytes:
    try:
        with open(str(path), "rb") as file:
            return file.read()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return b""


def read_text(path: object) -> str:
    """Return a file's text; "" if there is no such file."""
    return read_bytes(path).decode("utf-8", "replace")


def file_size(path: str) -> int:
    try:
        return os.path.getsize(path)
    except OSError:
        return 0


def file_names(directory: str) -> list[str]:
    return os.listdir(directory) if os.path.isdir(directory) else []


def start_program(*words: object) -> subprocess.Popen[str]:
    command = ["timeout", str(_TIMEOUT_S), *map(str, words)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)


def output_of(*words: object) -> str:
    """Return what a program prints, whatever its exit code; "" if it is missing or hangs."""
    command = [str(word) for word in words]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def in_threads(function: Any, items: Any, timeout_s: float) -> dict[Any, Any]:
    """Call a function for all items at once; return the results that arrive in time, by item."""
    results = {}

    def call(item: Any) -> None:
        results[item] = function(item)

    threads = [threading.Thread(target=call, args=(each,), daemon=True) for each in set(items)]
    deadline = time.monotonic() + timeout_s
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    return dict(results)


def list_interfaces() -> list[tuple[str, str]]:
    """Return the name of an interface and `ADDRESS/PREFIX`, for each IPv4 address."""
    interfaces = []
    try:
        links = json.loads(subprocess.check_output(["ip", "-json", "-4", "address"], timeout=5))
    except (ValueError, subprocess.SubprocessError) as error:
        raise OSError(f"`ip address` has failed: {error}") from error
    for link in links:
        for entry in link.get("addr_info", ()):
            name = entry.get("label", link["ifname"])
            interfaces.append((name, f"{entry['local']}/{entry['prefixlen']}"))
    return interfaces


def listening_ports() -> list[int]:
    ports = set()
    for table, listening_state in _LISTENING_STATES.items():
        for line in read_text(f"/proc/net/{table}").splitlines()[1:]:
            _, local, _, state = line.split()[:4]
            if state == listening_state:
                ports.add(int(local.rpartition(":")[2], 16))
    return sorted(ports)
