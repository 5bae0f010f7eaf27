"""Finds this machine's tasks and their listening sockets, without asking the Engine."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from nodeagent.core import json_text
from nodeagent.machine.docker.containers import CONFIG_FILE, containers_directories
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.linux.proc_net import (
    FIRST_EPHEMERAL_PORT,
    LISTENING_STATES,
    Socket,
    parse_listeners,
)

MAX_SOCKETS = 1000  # in one table; with SO_REUSEPORT each process has its own
_LISTENING = f" {LISTENING_STATES['tcp']:02X} "


class LocalTask(NamedTuple):
    """The running container of a task that has a network namespace of its own."""

    id: str
    service_id: str
    container_id: str
    pid: int
    began_at: float  # in s since 1970
    #: The numbers in the ephemeral range that its image or its settings contain, as in EXPOSE.
    configured_ports: frozenset[int]


class TaskSockets:
    """Reads the containers' files and /proc. A file is parsed again only if it has changed."""

    def __init__(self, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self._parsed: dict[str, tuple[int, LocalTask | None]] = {}  # with the file's mtime, by id

    def tasks(self, data_root: Path) -> list[LocalTask]:
        """Return the tasks that run according to their files."""
        earlier, self._parsed = self._parsed, {}
        for directory in _container_directories(data_root):
            file = directory / CONFIG_FILE
            # The container has just been removed, or its file is damaged.
            with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
                mtime = file.stat().st_mtime_ns
                parsed = earlier.get(directory.name)
                if parsed is None or parsed[0] != mtime:
                    parsed = mtime, _parse_task(file.read_text("utf-8"))
                self._parsed[directory.name] = parsed
        return [task for _, task in self._parsed.values() if task]

    def listeners(self, task: LocalTask) -> list[Socket] | None:
        """Return a task's TCP listeners, except on ports that the kernel has chosen.

        Returns None if its process is gone. After a power cut, its pid may be another program's.
        """
        directory = self._proc / str(task.pid)
        try:
            table = _listening_rows(directory / "net/tcp")
            with contextlib.suppress(FileNotFoundError):  # the kernel has no IPv6
                table += _listening_rows(directory / "net/tcp6")
            if task.container_id not in (directory / "cgroup").read_text("utf-8"):
                return None
        except OSError:
            return None
        return [
            socket
            for socket in parse_listeners(table, "tcp")
            if socket.port < FIRST_EPHEMERAL_PORT or socket.port in task.configured_ports
        ]


def _container_directories(data_root: Path) -> Iterator[Path]:
    with contextlib.suppress(OSError):  # the data-root is being moved
        for parent in containers_directories(data_root):
            yield from parent.iterdir()


def _parse_task(text: str) -> LocalTask | None:
    """In the network `host`, a task's sockets cannot be told from those of the machine."""
    file = json_text.parse(text)
    state, labels = file["State"], json_text.nested_object(file, "Config", "Labels")
    is_in_host_network = "host" in json_text.nested_object(file, "NetworkSettings", "Networks")
    if "com.docker.swarm.task.id" not in labels or not state["Running"] or is_in_host_network:
        return None
    numbers = map(int, re.findall(r"\b\d{5}\b", json.dumps(file["Config"])))
    return LocalTask(
        id=labels["com.docker.swarm.task.id"],
        service_id=labels["com.docker.swarm.service.id"],
        container_id=file["ID"],
        pid=state["Pid"],
        began_at=parse_timestamp(state["StartedAt"]),
        configured_ports=frozenset(each for each in numbers if each >= FIRST_EPHEMERAL_PORT),
    )


def _listening_rows(table: Path) -> str:
    """Return only the start of a table: the listeners come first, and then all connections.

    https://docs.kernel.org/networking/proc_net_tcp.html
    """
    with table.open(encoding="ascii") as file:
        rows = itertools.islice(file, 1, MAX_SOCKETS)
        return "".join(itertools.takewhile(lambda row: _LISTENING in row, rows))
