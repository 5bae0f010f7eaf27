"""Checks that the Engine answers at its socket in time, with an API that nodeagent speaks."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.daemon_json.read_file import (
    OPTIONS_FILE,
    is_agent_restarting_engine,
    options_in,
)
from nodeagent.diagnose.engine.docker_info import INFO
from nodeagent.diagnose.engine.findings import (
    BROKEN_WITHOUT_SWARM,
    REQUIRES_SOCKET,
    RESTART_ENGINE,
    Commands,
)
from nodeagent.diagnose.engine.query import SOCKET
from nodeagent.diagnose.engine.read_unit import is_engine_running
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check

PING_TIMEOUT_S = 1.1  # longer than a busy machine needs: a slower Engine counts as hung

MAX_CLIENT_API = (1, 45)  # the newest that our client of the Engine speaks (docker-py 7.2)


class Ping(TypedDict, total=False):
    """How the Engine's socket answers."""

    # answers, inactive, `status 500` and the like; or why there is no answer: directory, absent,
    # refused, timeout.
    state: str
    by: str  # the name that the server gives itself


def _ping_socket(context: Context) -> Ping:
    """Ping the Engine's socket. A directory at its path is reported even if the Engine is down."""
    file = context.probes.stat(str(paths.ENGINE_SOCKET))
    if file is not None and file.is_directory:
        return {"state": "directory"}
    if not context.is_active(paths.ENGINE_UNIT):
        return {"state": "inactive"}
    try:
        answer = context.probes.get(f"{SOCKET}/_ping", timeout_s=PING_TIMEOUT_S)
    except HostError as error:
        return {"state": error.cause}
    state = "answers" if answer.status == 200 else f"status {answer.status}"
    return {"state": state, "by": answer.headers.get("server", "")}


PING = FactSource("engine.socket", _ping_socket)


def socket_is_directory_finding(facts: Facts) -> Finding:
    """Return the failure for a directory at the path of the Engine's socket.

    Docker creates one when a container bind-mounts the socket while it does not exist, for example
    while the Engine is down. docker.socket cannot listen there, so it is restarted only after the
    directory is removed.
    """
    socket = paths.ENGINE_SOCKET
    units = f"{paths.ENGINE_SOCKET_UNIT} {paths.ENGINE_UNIT}"
    fix: Commands = (f"rmdir {socket} && systemctl restart {units}",)
    if not is_engine_running(facts):
        fix = (f"systemctl reset-failed {units}", *fix)
    options = options_in(facts.known(OPTIONS_FILE))
    if options.get("live-restore"):  # otherwise all containers restart, and find the new socket
        mounts = f"--filter volume={socket} --filter volume=/var{socket}"
        fix = (*fix, f"docker ps -q {mounts} | xargs -r docker restart")
    return failure(
        cause=f"{socket} is a directory, and no socket: nobody reaches the Engine",
        evidence=(
            f"stat {socket}: directory",
            "Docker made it for a container that mounts the socket, while there was none",
        ),
        fix=fix,
        explains=BROKEN_WITHOUT_SWARM,
    )


def _check_socket(facts: Facts) -> Iterator[Finding]:
    """Find an active Engine that does not answer: its socket is gone, refuses, or dockerd hangs.

    An Engine that does not run is not queried, because socket activation would start it.
    """
    state = facts[PING]["state"]
    if state in ("answers", "inactive"):
        return
    if state == "directory":
        yield socket_is_directory_finding(facts)
        return
    if state in ("absent", "refused") and is_agent_restarting_engine(facts):
        return
    causes = {
        "absent": f"{paths.ENGINE_SOCKET} is gone, although docker.service runs",
        "refused": f"nobody listens at {paths.ENGINE_SOCKET}, although docker.service runs",
        "timeout": f"dockerd runs and does not answer at {paths.ENGINE_SOCKET}: it hangs",
    }
    fix: Commands = ("systemctl restart docker.socket docker.service",)
    look: Commands = ()
    if state == "timeout":
        fix, look = RESTART_ENGINE, ("journalctl -b -u docker.service -n 30",)
    cause = causes.get(state, f"dockerd answers {state} at {paths.ENGINE_SOCKET}")
    yield failure(
        cause=cause,
        evidence=(f"GET /_ping at {paths.ENGINE_SOCKET}: {state}",),
        fix=fix,
        look=look,
        explains=BROKEN_WITHOUT_SWARM,
    )


def _check_api(facts: Facts) -> Iterator[Finding]:
    """Find an Engine that speaks only versions of its API that our client does not know.

    Newer Engines drop old versions: 29.0 began with 1.44.
    """
    info = facts[INFO]
    server = facts[PING].get("by", "")
    if server and not server.startswith("Docker"):
        yield failure(
            cause=f"{server} answers at {paths.ENGINE_SOCKET}, not a Docker Engine",
            explains=BROKEN_WITHOUT_SWARM,
        )
    oldest_api = info["api"][0] if info else ""
    numbers = re.match(r"(\d+)\.(\d+)$", oldest_api)
    if numbers is None:
        return
    major, minor = numbers.groups()
    if (int(major), int(minor)) > MAX_CLIENT_API:
        ours = ".".join(map(str, MAX_CLIENT_API))
        yield failure(
            cause=f"the Engine speaks API {oldest_api} and newer, "
            f"and nodeagent speaks {ours} and older",
            evidence=("GET /version: MinAPIVersion",),
            fix=("systemctl edit docker.service  # Environment=DOCKER_MIN_API_VERSION=1.24",),
            explains=BROKEN_WITHOUT_SWARM,
        )


CHECKS = (
    post_startup_check(
        "eng.socket", "engine", "the Engine answers at its socket", _check_socket, ("unit.docker",)
    ),
    Check(
        "eng.api", "engine", "the Engine speaks an API that we know", _check_api, REQUIRES_SOCKET
    ),
)
