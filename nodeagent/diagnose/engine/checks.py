"""Checks that the Engine answers, and has its data, containerd, its port and its cluster store.

CHECKS has all checks of the Engine, causes before consequences: those of its options come first
(config_checks.py), and those of what its containers need come late
(networking_and_logs_checks.py).
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.core import paths
from nodeagent.core.durations import DAY_S
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.agent.step_findings import StepFilter, step_findings
from nodeagent.diagnose.common_facts import CLOCK, MODE, SPEC
from nodeagent.diagnose.engine import config_checks, networking_and_logs_checks
from nodeagent.diagnose.engine.config_facts import DATA_ROOT, ENGINE_SERVICE, PROGRAM, DataRoot
from nodeagent.diagnose.engine.facts import CLASSIC_PORT, INFO, PING, log_line_time
from nodeagent.diagnose.engine.helpers import (
    BROKEN_WITHOUT_SWARM,
    MAX_QUOTING_CAUSE_LENGTH,
    REQUIRES_SOCKET,
    RESTART_ENGINE,
    RESUME_AND_APPLY,
    Commands,
    daemon_json_options,
    dockerd_flags_by_name,
    engine_log,
    installed_version,
    installed_version_number,
    is_agent_restarting_engine,
    is_engine_running,
    running_info,
    running_options,
    search_exit_log,
    socket_is_directory_finding,
    with_start_if_down,
)
from nodeagent.machine.docker.dockerd_command_line import CONSUL_TOKEN_VARIABLE, MIN_ENGINE_VERSION
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    failure,
    note,
    post_startup_check,
    warning,
)
from nodeagent.spec import daemon_json_rules
from nodeagent.spec.daemon_json_merge import CLUSTER_STORE_REMOVED_IN, DEFAULT_DATA_ROOT
from nodeagent.spec.daemon_json_schema import GRAPH_DRIVERS

MAX_CLIENT_API = (1, 45)  # the newest that our client of the Engine speaks (docker-py 7.2)
RECENT_STORE_FAILURE_S = 60.0  # an older failure of the cluster store may be over
FIND_OTHER_BUILD = ("apt-cache policy docker.io docker-ce",)

# The checks that fail when the Engine does not run: not eng.cfg.*, which is about daemon.json.
BROKEN_WITHOUT_ENGINE = ("unit.docker", "eng.[!c]*", "eng.c[!f]*", "swarm.*", "ag.status")


# -- the program and its data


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
            fix=("apt-get update && apt-get install --only-upgrade docker.io",),
            explains=BROKEN_WITHOUT_SWARM,
        )
        return
    asked_mode = facts.known_object(SPEC).get("mode")
    is_classic = "classic" in (asked_mode, facts.known(MODE))
    if is_classic and installed_version_number(facts) >= CLUSTER_STORE_REMOVED_IN:
        yield _too_new_for_classic_finding(facts, installed)
        return  # the one that still runs must not be restarted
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
    reason, _ = daemon_json_rules.problem_and_fix(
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
            look=(f"findmnt --target {shlex.quote(path)}",),
            explains=BROKEN_WITHOUT_ENGINE,
        )
        return
    old_images = sum(root["default_images"].values())
    old_containers = root["default_containers"]
    is_empty = not any(root["images"].values()) and not root["containers"]
    if (old_images or old_containers) and is_empty:
        yield warning(
            cause=f"the Engine's data is in {path} now: {old_containers} containers and "
            f"{old_images} images are left in {DEFAULT_DATA_ROOT}",
            evidence=(f"data-root: {path}",),
            look=(f"ls {DEFAULT_DATA_ROOT}/containers",),
        )
    path_in_use = running_info(facts).get("root")
    if path_in_use and path_in_use != path and not root["entries"]:
        # After a restart, the Engine would be empty, without its containers and its Swarm.
        yield warning(
            cause=f"the Engine uses {path_in_use}, and {path}, which is empty, from its next start",
            evidence=(f"data-root: {path}",),
            fix=(f"sudoedit {paths.DAEMON_JSON}  # data-root: {path_in_use}, or move its data",),
            explains=("eng.cfg.drift",),
        )


def _data_root_fix(facts: Facts) -> Commands:
    """Return the commands that give the Engine its data-root back.

    The Engine is started only if the mount succeeds, because without its disk it would start afresh
    in an empty directory. One that has already done so runs again even if the mount fails.
    """
    root = facts[DATA_ROOT]
    path = shlex.quote(root["path"])
    mount_point = shlex.quote(root["not_mounted"]) if root["not_mounted"] else ""
    if mount_point and is_engine_running(facts):
        stop = "systemctl stop docker.socket docker.service"
        return (stop, f"mount {mount_point}", "systemctl start docker.service")
    if mount_point:
        return (
            "systemctl reset-failed docker.service",
            f"mount {mount_point} && {RESTART_ENGINE[0]}",
        )
    if root["uid"]:
        return with_start_if_down(facts, (f"chown root: {path}",))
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


def _check_containerd(facts: Facts) -> Iterator[Finding]:
    """Find a containerd that runs without the socket that the Engine is configured to use.

    The Engine then starts no containers, and waits for the socket at its next start.
    """
    unit = facts[ENGINE_SERVICE]
    socket = unit["containerd"]
    if socket and facts.is_active(paths.CONTAINERD_UNIT) and not unit["has_containerd"]:
        path = shlex.quote(socket)
        yield failure(
            cause=f"{socket} is gone, although {paths.CONTAINERD_UNIT} runs",
            evidence=(f"dockerd --containerd={socket}",),
            # Containers keep running, and the Engine finds the new socket by itself. Docker creates
            # a directory at that path if a container mounts the socket while it is gone.
            fix=(f"[ ! -d {path} ] || rmdir {path} && systemctl restart {paths.CONTAINERD_UNIT}",),
            explains=(*BROKEN_WITHOUT_ENGINE, "consul.*"),
        )


# -- storage drivers


def _check_storage_driver(facts: Facts) -> Iterator[Finding]:
    """Find images that an earlier storage driver keeps, and an Engine that fell back to vfs."""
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
            fix=_switch_driver_fix(facts, name),
        )
    is_in_file = daemon_json_options(facts).get("storage-driver")
    is_chosen = is_in_file or "storage-driver" in dockerd_flags_by_name(facts)
    if driver == "vfs" and not is_chosen:
        yield warning(
            cause="the Engine found no storage driver but vfs, which copies every image whole"
        )


def _switch_driver_fix(facts: Facts, name: str) -> Commands:
    """Return the fix that switches back to an earlier driver; () if that would hide other data."""
    info = facts[INFO]
    options = daemon_json_options(facts)
    asks_for_containerd = daemon_json_rules.has_feature(options, daemon_json_rules.CONTAINERD_STORE)
    if info["driver"] in GRAPH_DRIVERS and not asks_for_containerd:
        return (f"sudoedit {paths.DAEMON_JSON}  # storage-driver: {name}",)
    # With containerd's store no older driver can be named, or the Engine does not start.
    if info.get("images") != 0 or info.get("containers") != 0:
        return ()
    edit = f"features: {{{daemon_json_rules.CONTAINERD_STORE}: false}}, and no storage-driver"
    return (f"sudoedit {paths.DAEMON_JSON}  # {edit}",)


# -- its socket and its API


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


# -- classic Swarm: its store in Consul, and its port


def _check_cluster_store(facts: Facts) -> Iterator[Finding]:
    """Find what keeps the Engine of a classic Swarm from its cluster store in Consul.

    Overlay networks are stored there. Without it, the Engine sees only its local networks.
    """
    classic = facts[CLASSIC_PORT]
    store = daemon_json_options(facts).get("cluster-store")
    if not classic or not store:
        return
    unwritten = list(step_findings(facts, "port", (paths.ENGINE_ENVIRONMENT,), ("swarm.*",)))
    yield from unwritten
    if not unwritten and not classic["is_token_in_use"]:
        yield failure(
            cause="the Engine still shows Consul another token than "
            f"{paths.ENGINE_ENVIRONMENT} holds",
            evidence=(f"/proc/PID/environ of dockerd: {CONSUL_TOKEN_VARIABLE} differs",),
            fix=RESTART_ENGINE,
            explains=BROKEN_WITHOUT_SWARM,
        )
    running_store = running_options(facts).get("cluster-store")
    if running_store == "" and not is_agent_restarting_engine(facts):
        yield failure(
            cause=f"the Engine runs without its store, {store}",
            evidence=("GET /info: no ClusterStore",),
            fix=RESTART_ENGINE,
            explains=BROKEN_WITHOUT_SWARM,
        )
    yield from _check_recent_store_failure(facts)


def _check_recent_store_failure(facts: Facts) -> Iterator[Finding]:
    """Find a failure of the cluster store in the last minute of a running Engine's log."""
    now = facts[CLOCK]["now"]
    if not is_engine_running(facts):
        return
    for line in engine_log(facts)["lines"]:
        match = re.search(r"in discovery failed: (.*)", line)
        if match is None:
            continue
        age_s = now - log_line_time(line)
        if age_s < RECENT_STORE_FAILURE_S:
            reason = shorten(match[1].strip('"'), 60)
            yield failure(
                cause=f"the Engine does not reach its store: {reason}",
                evidence=(shorten(line, 150),),
                fix=RESTART_ENGINE,
                explains=BROKEN_WITHOUT_SWARM,
            )
            return


def _check_drop_in(facts: Facts) -> Iterator[Finding]:
    """Find a docker.service that does not run as our drop-in says, in a classic Swarm.

    The drop-in gives the Engine its token for Consul and its port, and has it wait for Consul
    before it starts.
    """
    if not facts[CLASSIC_PORT]:
        return
    ours = str(paths.ENGINE_DROP_IN)
    from_step = list(
        step_findings(facts, "port", (paths.ENGINE_DROP_IN, "no-socket-activation"), ("swarm.*",))
    )
    service = facts[ENGINE_SERVICE]
    reload = ("systemctl daemon-reload", *RESTART_ENGINE)
    if from_step:
        yield from from_step
    elif ours not in service["drop_ins"]:
        yield failure(
            cause=f"systemd has not read {ours}",
            evidence=("systemctl show -p DropInPaths",),
            fix=reload,
            explains=BROKEN_WITHOUT_SWARM,
        )
    elif str(paths.ENGINE_ENVIRONMENT) not in service["environment_files"]:
        others = [drop_in for drop_in in service["drop_ins"] if drop_in != ours]
        culprit = f" ({others[-1]} comes after it)" if others else ""
        yield failure(
            cause=f"docker.service has lost its EnvironmentFile of {ours}{culprit}",
            fix=reload,
            explains=BROKEN_WITHOUT_SWARM,
        )


def _check_tls_port(facts: Facts) -> Iterator[Finding]:
    """Find what keeps the managers of a classic Swarm from this Engine's mutual TLS port.

    Without the port, the Swarm cannot use this node, although its Engine runs.
    """
    classic = facts[CLASSIC_PORT]
    if not classic:
        return
    path = paths.ENGINE_CERTIFICATE
    now = facts[CLOCK]["now"]
    days_over = (now - classic["certificate"].get("not_after", now)) / DAY_S
    if days_over > 0:  # a worker's step keeps using it until a server signs a new one
        cause = f"the Engine's certificate expired {days_over:.1f} days ago ({path})"
        yield failure(
            cause=cause,
            evidence=(f"openssl x509 -noout -dates -in {path}",),
            fix=RESUME_AND_APPLY,
            explains=BROKEN_WITHOUT_SWARM,
        )
        return
    step_filter: StepFilter = (paths.ENGINE_TLS, paths.ENGINE_PORT_SOCKET, "engine-port-closed")
    files = f"the port's files: {path}, {paths.ENGINE_PORT_SOCKET}"  # the step may name neither
    for finding in step_findings(facts, "port", step_filter, ("swarm.*",)):
        yield replace(finding, evidence=(*finding.evidence, files))


# -- what GET /info shows


def _check_warnings(facts: Facts) -> Iterator[Finding]:
    """Report the Engine's own warnings about the kernel or its configuration."""
    is_classic = facts.known(MODE) == "classic"
    for warning_text in facts[INFO].get("warnings") or ():
        one_line = " ".join(warning_text.split())
        text = one_line.removeprefix("WARNING: ").rstrip(".")
        if not (is_classic and "external k/v store" in text):  # a classic Swarm has to have one
            yield note(cause=shorten(f"the Engine warns: {text}", MAX_QUOTING_CAUSE_LENGTH))


def _check_proxy(facts: Facts) -> Iterator[Finding]:
    """Find a proxy that does not answer. The Engine then pulls no images, and nothing says why."""
    for proxy, answer in facts[INFO].get("proxies", {}).items():
        if answer != "connected":
            yield warning(
                cause=f"the Engine's proxy {proxy} does not answer ({answer}): it pulls no images",
                evidence=("docker info: HTTP Proxy, HTTPS Proxy",),
                look=("systemctl cat docker.service  # it is set there, or in daemon.json",),
            )


CHECKS = (
    *config_checks.CHECKS,
    Check("eng.build", "engine", "this build supports what daemon.json asks for", _check_build),
    Check(
        "eng.version", "engine", "the Engine's version suits the Swarm of the spec", _check_version
    ),
    Check("eng.dataroot", "engine", "the Engine finds its data", _check_data_root),
    post_startup_check(
        "eng.containerd", "engine", "containerd runs, and its socket is there", _check_containerd
    ),
    Check("eng.dropin", "engine", "docker.service has our drop-in (classic)", _check_drop_in),
    post_startup_check(
        "eng.port", "engine", "the Engine's TLS port is open (classic)", _check_tls_port
    ),
    post_startup_check(
        "eng.socket", "engine", "the Engine answers at its socket", _check_socket, ("unit.docker",)
    ),
    Check(
        "eng.api", "engine", "the Engine speaks an API that we know", _check_api, REQUIRES_SOCKET
    ),
    post_startup_check(
        "eng.clusterstore",
        "engine",
        "the Engine uses its store in Consul (classic)",
        _check_cluster_store,
    ),
    Check(
        "eng.storage",
        "engine",
        "the Engine uses the storage driver that has its images",
        _check_storage_driver,
    ),
    *networking_and_logs_checks.CHECKS,
    Check("eng.proxy", "engine", "the Engine's proxies answer", _check_proxy, REQUIRES_SOCKET),
    Check(
        "eng.warnings",
        "engine",
        "the Engine itself reports no warnings",
        _check_warnings,
        REQUIRES_SOCKET,
    ),
)
