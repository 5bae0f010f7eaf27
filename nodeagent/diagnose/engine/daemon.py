"""The checks of dockerd: its version, data-root, containerd, socket and storage driver."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import MODE, SPEC, Context, FactSource
from nodeagent.diagnose.engine.data_root import DATA_ROOT, DataRoot
from nodeagent.diagnose.engine.facts import (
    BROKEN_WITHOUT_ENGINE,
    BROKEN_WITHOUT_SWARM,
    ENGINE_SERVICE,
    INFO,
    OPTIONS_FILE,
    PROGRAM,
    REQUIRES_SOCKET,
    RESTART_ENGINE,
    SOCKET,
    daemon_json_options,
    dockerd_flags_by_name,
    installed_version,
    installed_version_number,
    is_agent_restarting_engine,
    is_engine_running,
    options_in,
    running_info,
    search_exit_log,
    with_start_if_down,
)
from nodeagent.machine.docker.dockerd import MIN_ENGINE_VERSION
from nodeagent.machine.docker.socket_owner import OtherEngineError
from nodeagent.shared.engine_upgrade import UPGRADE_IN_PLACE
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    failure,
    note,
    post_startup_check,
    warning,
)
from nodeagent.shared.fixes import Fixes, restarts, restarts_engine, safe
from nodeagent.spec import start_failures
from nodeagent.spec.daemon_json import CLUSTER_STORE_REMOVED_IN

# -- Version and build

FIND_OTHER_BUILD = ("apt-cache policy docker.io docker-ce",)


def _check_version(facts: Facts) -> Iterator[Finding]:
    """Find an Engine that is too old for nodeagent, or too new for a classic Swarm.

    Nothing is reported if dockerd did not print its version.
    """
    installed = installed_version(facts)
    if not installed:
        return
    if installed_version_number(facts) < MIN_ENGINE_VERSION:
        major, minor = MIN_ENGINE_VERSION
        yield failure(
            cause=f"Docker Engine {installed} is older than {major}.{minor}",
            fix=(restarts(UPGRADE_IN_PLACE),),
            explains=BROKEN_WITHOUT_SWARM,
        )
        return
    asked_mode = facts.known_object(SPEC).get("mode")
    is_classic = "classic" in (asked_mode, facts.known(MODE))
    if is_classic and installed_version_number(facts) >= CLUSTER_STORE_REMOVED_IN:
        yield _too_new_for_classic_finding(facts, installed)
        return  # the older Engine that still runs must not be restarted
    running = running_info(facts).get("version")
    if running and running != installed:
        yield note(
            cause=f"Docker Engine {installed} is installed, and {running} still runs",
            fix=RESTART_ENGINE,
        )


def _too_new_for_classic_finding(facts: Facts, installed: str) -> Finding:
    cause = f"the spec wants a classic Swarm, which ended with Engine 23.0, and this is {installed}"
    if facts.known(MODE) == "classic":
        cause = f"this node is in a classic Swarm, and its Engine was upgraded to {installed}"
    return failure(
        cause=cause,
        evidence=(f"{paths.SWARM_MODE}: {facts.known(MODE)}", f"dockerd --version: {installed}"),
        look=FIND_OTHER_BUILD,
        explains=(*BROKEN_WITHOUT_ENGINE, "eng.cfg.agent"),
    )


def _check_build(facts: Facts) -> Iterator[Finding]:
    """Find an Engine that has `cluster-store` set, but was built without the Consul backend.

    Debian leaves it out from 20.10.17 on. Such an Engine does not start.
    """
    store = daemon_json_options(facts).get("cluster-store")
    if not store or installed_version_number(facts) >= CLUSTER_STORE_REMOVED_IN:
        return
    has_consul = facts[PROGRAM].get("has_consul") is not False
    reason, _ = start_failures.problem_and_fix(
        {"cluster-store": store}, installed_version(facts), has_consul=has_consul, is_classic=True
    )
    if reason or search_exit_log(facts, "discovery service not supported"):
        yield failure(
            cause=reason
            or f"this build of Docker Engine {installed_version(facts)} has no Consul in it",
            evidence=(f"{paths.DAEMON_JSON}: cluster-store", "dockerd: no libkv/store/consul"),
            look=FIND_OTHER_BUILD,
            explains=BROKEN_WITHOUT_ENGINE,
        )


# -- Data root


def _check_data_root(facts: Facts) -> Iterator[Finding]:
    """Find a data-root that the Engine cannot use, or that is not the one it used before.

    Images and containers that were left in another directory are hidden, but not lost.
    """
    root = facts[DATA_ROOT]
    path = root["path"]
    reason = _why_root_is_unusable(root, is_used=is_engine_running(facts))
    if reason:
        yield failure(
            cause=reason,
            evidence=(f"data-root: {path}",),
            fix=_data_root_fix(facts),
            look=(shell_command("findmnt", "--target", path),),
            explains=BROKEN_WITHOUT_ENGINE,
        )
        return
    old_images = sum(root["default_images"].values())
    old_containers = root["default_containers"]
    is_empty = not any(root["images"].values()) and not root["containers"]
    if (old_images or old_containers) and is_empty:
        yield warning(
            cause=f"the Engine's data is in {path} now: {old_containers} containers and "
            f"{old_images} images are left in {paths.DEFAULT_DATA_ROOT}",
            evidence=(f"data-root: {path}",),
            look=(f"ls {paths.DEFAULT_DATA_ROOT}/containers",),
        )
    path_in_use = running_info(facts).get("root")
    if path_in_use and path_in_use != path and not root["entries"]:
        # After a restart, the Engine would be empty, without its containers and its Swarm.
        yield warning(
            cause=f"the Engine uses {path_in_use}, and {path}, which is empty, from its next start",
            evidence=(f"data-root: {path}",),
            fix=(
                safe(
                    f"sudoedit {paths.DAEMON_JSON}",
                    comment=f"data-root: {path_in_use}, or move its data",
                ),
            ),
            explains=("eng.cfg.drift",),
        )


def _data_root_fix(facts: Facts) -> Fixes:
    """Return the commands that give the Engine its data-root back.

    The Engine is started only if the mount succeeds, because without its disk it would start with
    an empty directory. If it is already running that way, it is started again even if the mount
    fails.
    """
    root = facts[DATA_ROOT]
    mount = shell_command("mount", root["not_mounted"]) if root["not_mounted"] else ""
    if mount and is_engine_running(facts):
        stop = restarts_engine("systemctl stop docker.socket docker.service")
        return (stop, safe(mount), safe("systemctl start docker.service"))
    if mount:
        return (
            safe("systemctl reset-failed docker.service"),
            restarts_engine(f"{mount} && systemctl restart docker.service"),
        )
    if root["uid"]:
        return with_start_if_down(facts, (safe(shell_command("chown", "root:", root["path"])),))
    return ()  # only the owner knows where the data is


def _why_root_is_unusable(root: DataRoot, *, is_used: bool) -> str:
    """Return why the Engine cannot keep its data in its data-root; "" if it can.

    A missing directory is created at the next start, so that is a fault only while it `is_used`.
    """
    path = root["path"]
    if root["is_there"] and not root["is_directory"]:
        if root["link"]:
            return f"{path} is a link to {root['link']}, which is not there"
        return f"{path} is not a directory"
    if root["not_mounted"]:
        return f"the disk that /etc/fstab has for {root['not_mounted']} is not mounted"
    if root["uid"]:
        return f"{path} belongs to user {root['uid']}, not to root"
    if not root["is_there"] and is_used:
        return f"{path} is gone while the Engine runs"
    return ""


# -- containerd


def _check_containerd(facts: Facts) -> Iterator[Finding]:
    """Find a containerd that runs without the socket that the Engine is configured to use.

    The Engine then starts no containers, and waits for the socket at its next start.
    """
    unit = facts[ENGINE_SERVICE]
    socket = unit["containerd"]
    if socket and facts.is_active(paths.CONTAINERD_UNIT) and not unit["has_containerd"]:
        remove = f"[ ! -d {shell_command(socket)} ] || {shell_command('rmdir', socket)}"
        yield failure(
            cause=f"{socket} is gone, although {paths.CONTAINERD_UNIT} runs",
            evidence=(f"dockerd --containerd={socket}",),
            # Containers keep running, and the Engine finds the new socket automatically. Docker
            # creates a directory at that path if a container mounts the socket while it is gone.
            fix=(restarts(f"{remove} && systemctl restart {paths.CONTAINERD_UNIT}"),),
            explains=(*BROKEN_WITHOUT_ENGINE, "consul.*"),
        )


# -- Socket and API

PING_TIMEOUT_S = 1.1  # longer than a busy machine needs: a slower Engine counts as hung

MAX_CLIENT_API = (1, 45)  # the newest that our client of the Engine speaks (docker-py 7.2)


class Ping(TypedDict, total=False):
    """How the Engine's socket answers."""

    # answers, inactive, `status 500` and the like; or why there is no answer: directory, absent,
    # refused, timeout, other-engine.
    state: str
    by: str  # the response's Server header
    other_engine: list[str]  # the arguments of OtherEngineError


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
        if isinstance(other := error.__cause__, OtherEngineError):
            return {
                "state": "other-engine",
                "other_engine": [other.cause, other.unit, str(other.pid)],
            }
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
    fix: Fixes = (restarts_engine(f"rmdir {socket} && systemctl restart {units}"),)
    if not is_engine_running(facts):
        fix = (safe(f"systemctl reset-failed {units}"), *fix)
    options = options_in(facts.known(OPTIONS_FILE))
    if options.get("live-restore"):  # otherwise all containers restart, and find the new socket
        mounts = f"--filter volume={socket} --filter volume=/var{socket}"
        fix = (*fix, restarts(f"docker ps -q {mounts} | xargs -r docker restart"))
    return failure(
        cause=f"{socket} is a directory, not a socket: nobody reaches the Engine",
        evidence=(
            f"stat {socket}: directory",
            "Docker made it for a container that mounts the socket, while there was none",
        ),
        fix=fix,
        explains=BROKEN_WITHOUT_SWARM,
    )


def _other_engine_finding(cause: str, unit: str, pid: str) -> Finding:
    """Return the failure for a second Engine, which also explains what looks lost or stopped."""
    return failure(
        cause=cause,
        evidence=(
            f"`docker` shows the second Engine; {paths.ENGINE_UNIT} still runs, with its data",
            "the fix stops the second Engine and its containers, and deletes no data",
        ),
        fix=(restarts_engine(OtherEngineError(cause, unit, int(pid)).fix),),
        explains=("engine", *BROKEN_WITHOUT_SWARM, "use"),
        is_persistent=True,
        is_fix_complete=True,
        layer="host",  # it can also break the bridges and firewall rules of docker.service
    )


def _check_socket(facts: Facts) -> Iterator[Finding]:
    """Find an active Engine that does not answer: its socket is gone or taken, or dockerd hangs.

    An Engine that does not run is not queried, because socket activation would start it.
    """
    state = facts[PING]["state"]
    if state in ("answers", "inactive"):
        return
    if state == "directory":
        yield socket_is_directory_finding(facts)
        return
    if state == "other-engine":
        yield _other_engine_finding(*facts[PING]["other_engine"])
        return
    if state in ("absent", "refused") and is_agent_restarting_engine(facts):
        return
    causes = {
        "absent": f"{paths.ENGINE_SOCKET} is gone, although docker.service runs",
        "refused": f"nobody listens at {paths.ENGINE_SOCKET}, although docker.service runs",
        "timeout": f"dockerd runs and does not answer at {paths.ENGINE_SOCKET}: it hangs",
    }
    fix: Fixes = (restarts_engine("systemctl restart docker.socket docker.service"),)
    look: tuple[str, ...] = ()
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
    """Find an Engine that supports only API versions that are too new for our client.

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
            fix=(
                safe(
                    "systemctl edit docker.service",
                    comment="Environment=DOCKER_MIN_API_VERSION=1.24",
                ),
            ),
            explains=BROKEN_WITHOUT_SWARM,
        )


# -- Storage driver


def _check_storage_driver(facts: Facts) -> Iterator[Finding]:
    """Find images left by an earlier storage driver, and an Engine that fell back to vfs."""
    info = facts[INFO]
    root = facts[DATA_ROOT]
    if not info:
        return
    driver = info["driver"]
    images = root["images"]  # their number, by the driver that stores them
    other_drivers = [name for name in images if name != driver and images[name]]
    if other_drivers and not images.get(driver):
        name = max(other_drivers, key=images.__getitem__)
        yield warning(
            cause=f"the Engine uses {driver}: it does not see {images[name]} images stored by "
            f"{name}",
            evidence=(f"{root['path']}/image/{name}",),
        )
    is_in_file = daemon_json_options(facts).get("storage-driver")
    is_chosen = is_in_file or "storage-driver" in dockerd_flags_by_name(facts)
    if driver == "vfs" and not is_chosen:
        yield warning(
            cause="the Engine found no storage driver but vfs, which copies every image whole"
        )


CHECKS = (
    Check("eng.build", "engine", "this build supports what daemon.json asks for", _check_build),
    Check(
        "eng.version",
        "engine",
        "the Engine's version supports the spec's Swarm mode",
        _check_version,
    ),
    Check("eng.dataroot", "engine", "the Engine finds its data", _check_data_root),
    post_startup_check(
        "eng.containerd", "engine", "containerd runs, and its socket exists", _check_containerd
    ),
)


SOCKET_CHECKS = (
    post_startup_check(
        "eng.socket", "engine", "the Engine answers at its socket", _check_socket, ("unit.docker",)
    ),
    Check(
        "eng.api",
        "engine",
        "nodeagent supports the Engine's API version",
        _check_api,
        REQUIRES_SOCKET,
    ),
)


STORAGE_CHECKS = (
    Check(
        "eng.storage",
        "engine",
        "the Engine uses the storage driver that has its images",
        _check_storage_driver,
    ),
)
