"""Checks containers for crash loops, leaked ports and big logs, and the Engine's own warnings."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import MODE, Context, FactSource
from nodeagent.diagnose.engine.data_root import (
    DATA_ROOT,
    data_root,
    ingress_addresses,
    read_containers,
)
from nodeagent.diagnose.engine.facts import INFO, REQUIRES_SOCKET, query_engine
from nodeagent.diagnose.steps import find_step
from nodeagent.machine.docker.dockerd import NETWORK_DB
from nodeagent.shared.findings import Check, Facts, Finding, note, post_startup_check, warning

# -- Crash loops

JUST_STARTED_S = 10.0  # a container that has run for longer has left its loop
CRASH_LOOP_RESTARTS = 4  # fewer may be a coincidence


class ContainerExit(TypedDict):
    """A container's last exit, and how often it has been restarted."""

    name: str
    restarts: int
    error: str
    status: int
    is_killed: bool  # by the OOM killer


def _restart_loops(context: Context) -> list[ContainerExit]:
    """Return the containers that may be in a restart loop, each with its last exit."""
    if not context.is_active(paths.ENGINE_UNIT):
        return []
    since = context.probes.clock()["now"] - JUST_STARTED_S
    return [
        ContainerExit(
            name=each["name"],
            restarts=each["restarts"],
            error=each["error"],
            status=each["exit_code"],
            is_killed=each["is_killed"],
        )
        for each in context.cached(read_containers)
        if each["state"] == "restarting" or (each["pid"] and each["began_at"] > since)
    ]


RESTART_LOOPS = FactSource("engine.loops", _restart_loops)


def _check_crash_loops(facts: Facts) -> Iterator[Finding]:
    """Find containers that exit as soon as they start.

    Their restart policy makes the Engine restart them forever. The cause is inside the container.
    """
    for container in facts[RESTART_LOOPS]:
        if container["restarts"] < CRASH_LOOP_RESTARTS:
            continue
        reason = container["error"] or f"exit status {container['status']}"
        if container["is_killed"]:
            reason = "out of memory"
        name = container["name"]
        yield warning(
            cause=f"container {name} keeps exiting: {reason}",
            evidence=(f"docker inspect {name}: RestartCount {container['restarts']}",),
            look=(shell_command("docker", "logs", "--tail", "20", name),),
        )


# -- Leaked ports

# A line of `ps` with the seconds for which a docker-proxy has run, its protocol, its port, and the
# address to which it forwards.
DOCKER_PROXY_LINE = re.compile(
    r" *(\d+) \S*docker-proxy .*-proto (\w+) .*-host-port (\d+) .*-container-ip (\S+)"
)
CONTAINER_START_S = 60.0  # a port that is younger may belong to a container that is just starting


def _leaked_ports(context: Context) -> dict[str, int]:
    """Return the ports (`8080/tcp`) that a docker-proxy holds for no container, with its age in s.

    The containers are listed before the processes. A container that exits in between is still on
    the list, and the proxy of a container that starts in between has a low age. An ingress port
    has a docker-proxy and no container, and is not a leak.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    published = set()
    for container in query_engine(context, "/containers/json"):
        for port in container["Ports"] or ():
            published.add(f"{port.get('PublicPort')}/{port['Type']}")
    pid = context.units[paths.ENGINE_UNIT]["MainPID"]
    processes = context.probes.run("ps", "-ww", "-o", "etimes=,args=", "--pid", pid, "--ppid", pid)
    leaked = {}
    for age_s, protocol, number, address in DOCKER_PROXY_LINE.findall(processes):
        port = f"{number}/{protocol}"
        if port not in published and address not in context.cached(ingress_addresses):
            leaked[port] = int(age_s)
    return leaked


LEAKED_PORTS = FactSource("engine.ports", _leaked_ports)


def _check_leaked_ports(facts: Facts) -> Iterator[Finding]:
    """Find ports that the Engine's network database keeps for a removed container.

    An Engine that is killed while it removes a container keeps the container's ports, even across
    reboots.
    """
    database = f"{facts[DATA_ROOT]['path']}/{NETWORK_DB}"
    for port, age_s in facts[LEAKED_PORTS].items():
        if age_s > CONTAINER_START_S:
            evidence = f"docker-proxy has held {port} for {age_s} s, and `docker ps` lacks it"
            yield warning(
                cause=f"the Engine keeps port {port} for a removed container",
                evidence=(evidence, f"the Engine still has its endpoint in {database}"),
                look=("ps -o args= -C docker-proxy",),
            )


# -- Container logs

MAX_LOGS = 3
BIG_LOG_BYTES = 1 << 30


class BigLog(TypedDict):
    path: str
    size_bytes: int
    name: str  # of its container


def _big_logs(context: Context) -> list[BigLog]:
    """Return the biggest logs of containers, above BIG_LOG_BYTES or 5 % of their disk."""
    folder = f"{data_root(context)}/containers"
    space = context.probes.space(folder)
    min_bytes = min(BIG_LOG_BYTES, space.size_bytes / 20) if space else BIG_LOG_BYTES
    files = context.files(f"{folder}/*/*-json.log", f"{folder}/*/local-logs/container.log")
    big = [(file.size_bytes, path) for path, file in files.items() if file.size_bytes > min_bytes]
    logs = []
    for size_bytes, path in sorted(big, reverse=True)[:MAX_LOGS]:
        id_, _, _ = path.removeprefix(f"{folder}/").partition("/")
        names = {each["id"]: each["name"] for each in context.cached(read_containers)}
        logs.append(BigLog(path=path, size_bytes=size_bytes, name=names.get(id_, id_[:12])))
    return logs


BIG_LOGS = FactSource("engine.logs", _big_logs)


def _check_logs(facts: Facts) -> Iterator[Finding]:
    """Find logs of more than 1 GiB, and containers that keep older log settings.

    The limits in daemon.json apply only to containers that are created after they were set.
    """
    for log in facts[BIG_LOGS]:
        if log["size_bytes"] <= BIG_LOG_BYTES:
            continue
        size_gib = log["size_bytes"] / (1 << 30)
        name = log["name"]
        yield warning(
            cause=f"the log of container {name} has {size_gib:.1f} GiB",
            evidence=(log["path"], "a container gets new log limits only when it is created again"),
            look=(
                shell_command("docker", "inspect", "--format", "{{.HostConfig.LogConfig}}", name),
            ),
        )
    step = find_step(facts, "engine")
    if step.get("code") == "older-log-settings":
        cause = step.get("detail", step["sentence"])
        yield note(cause=cause, look=("docker ps --all",))


# -- Warnings and proxies


def _check_warnings(facts: Facts) -> Iterator[Finding]:
    """Report the Engine's own warnings about the kernel or its configuration."""
    is_classic = facts.known(MODE) == "classic"
    for warning_text in facts[INFO].get("warnings") or ():
        one_line = " ".join(warning_text.split())
        text = one_line.removeprefix("WARNING: ").rstrip(".")
        if not (is_classic and "external k/v store" in text):  # a classic Swarm has to have one
            yield note(cause=f"the Engine warns: {text}")


def _check_proxy(facts: Facts) -> Iterator[Finding]:
    """Find a proxy that does not answer. The Engine then cannot pull images."""
    for proxy, answer in facts[INFO].get("proxies", {}).items():
        if answer != "connected":
            yield warning(
                cause=f"the Engine's proxy {proxy} does not answer ({answer}): it pulls no images",
                evidence=("docker info: HTTP Proxy, HTTPS Proxy",),
                look=("systemctl cat docker.service  # it is set there, or in daemon.json",),
            )


CHECKS = (
    post_startup_check(
        "eng.containers",
        "engine",
        "no container keeps exiting",
        _check_crash_loops,
        REQUIRES_SOCKET,
    ),
    Check(
        "eng.ports",
        "engine",
        "the ports of removed containers are free",
        _check_leaked_ports,
        REQUIRES_SOCKET,
    ),
    Check("eng.log", "engine", "no container's log is bigger than 1 GiB", _check_logs),
    Check("eng.proxy", "engine", "the Engine's proxies answer", _check_proxy, REQUIRES_SOCKET),
    Check(
        "eng.warnings",
        "engine",
        "the Engine itself reports no warnings",
        _check_warnings,
        REQUIRES_SOCKET,
    ),
)
