"""What `exec --new` does on the node of its container, and on a server.

It runs there: see machine/ssh/calls.py.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator, Mapping
from typing import Literal
from urllib.parse import quote

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.docker.engine_requests import ask_engine, ask_engine_or_none
from nodeagent.machine.ssh.calls import questions
from nodeagent.machine.ssh.remote_programs import output_of

SILENCE_S = 60  # after which a node gives up on the connection; ssh itself does after 45 s
REMOVAL_TIMEOUT_S = 20
_LOADER = re.compile(r"^\s*(/\S+) \(", re.MULTILINE)  # in the output of ldd(1)
_LIBRARY = re.compile(r"^\s*(\S+) => (/\S+) \(", re.MULTILINE)


@frozen_dataclass
class NodeOffer:
    """What a node has for the new container."""

    files: Mapping[str, str]  # the paths of `flock`, its `loader` and its libraries, by name
    has_image: bool
    image_environment: tuple[str, ...]


def examine(image: str) -> NodeOffer:
    found = ask_engine_or_none(f"/images/{image}/json")
    environment = ((found or {}).get("Config") or {}).get("Env") or ()
    return NodeOffer(placeholder_files(), found is not None, tuple(environment))


def placeholder_files() -> dict[str, str]:
    """Return the paths of flock, its loader and its libraries; none if they cannot be found."""
    flock = shutil.which("flock")
    linked = output_of("ldd", flock) if flock else ""
    loader = _LOADER.search(linked)
    if not (flock and loader):
        return {}
    files = {"flock": flock, "loader": loader.group(1), **dict(_LIBRARY.findall(linked))}
    return {name: os.path.realpath(path) for name, path in files.items()}


def hold_lock(path: str) -> Iterator[Literal["locked"]]:
    """Lock a new file, and remove it when the user's command has ended or is silent."""
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(1))
    os.umask(0o022)  # the container's user has to open it
    with open(path, "wb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            for _ in questions(SILENCE_S):
                yield "locked"
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)


def remove_service(name: str) -> None:
    """The servers may have removed it already."""
    try:
        ask_engine(f"/services/{quote(name, safe='')}", method="DELETE")
    except OSError:
        if any(each["Spec"]["Name"] == name for each in ask_engine("/services")):
            raise


def wait_for_removal(service: str) -> None:
    """Return when this node has no container of the service."""
    filters = quote(json.dumps({"label": [f"com.docker.swarm.service.name={service}"]}))
    for _ in polling.attempts(SystemClock(), interval_s=0.2, timeout_s=REMOVAL_TIMEOUT_S):
        if ask_engine_or_none(f"/containers/json?all=1&filters={filters}") == []:
            return
    raise OSError(f"its container still exists after {REMOVAL_TIMEOUT_S} s")
