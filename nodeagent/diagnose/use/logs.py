"""Checks that containers' logs are taken: the drivers' servers answer, and no output piles up."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import NamedTuple, TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.baseline.baseline import (
    MAX_PROBES,
    ProbeResults,
    connection_errors,
    failed_probes,
)
from nodeagent.diagnose.collect import UNIT_NAMES, Context, FactSource
from nodeagent.diagnose.engine.data_root import container_title, running_containers
from nodeagent.diagnose.engine.facts import daemon_options
from nodeagent.diagnose.limits import counters
from nodeagent.machine.docker import stored_containers
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.linux.proc import own_service
from nodeagent.machine.linux.proc_net import parse_stalled_queues
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning
from nodeagent.shared.fixes import restarts


def _probe_log_listeners(context: Context) -> ProbeResults:
    """Connect to the log drivers' servers, regardless of the baseline: containers need them."""
    endpoints = {}
    for container in running_containers(context):
        driver, *addresses = container["logs"]
        for host, port in re.findall(r"^(.+):(\d+)$", "".join(addresses)):
            name = f"{driver} at {host}:{port}, where {container_title(container)} logs"
            endpoints[name] = (host, int(port))
    errors = connection_errors(context, endpoints, list(endpoints)[:MAX_PROBES])
    return {"worked": [], "failed": {name: error for name, error in errors.items() if error}}


LOG_LISTENERS = FactSource("try.logs", _probe_log_listeners, is_slow=True)


def _default_log_error(context: Context) -> str:
    """Return why the default log driver cannot connect, so that no container starts; or ""."""
    options = daemon_options(context)
    given = options.get("log-opts")
    target = stored_containers.log_target(
        str(options.get("log-driver")), given if isinstance(given, dict) else {}
    )
    for host, port in re.findall(r"^(.+):(\d+)$", "".join(target[1:])):
        answer = context.probes.connect(host, int(port), 1.2)
        if answer != "connected":
            return f"log driver {target[0]}, connect to {host}:{port}: {answer}"
    return ""


DEFAULT_LOG_ERROR = FactSource("meant.logs", _default_log_error, is_slow=True)


# -- Output that piles up
#
# A container writes into a pipe, which its shim copies to the Engine, whose driver may write into a
# socket. If the log is not taken, the socket's queue fills first, and the pipe last.

SAMPLES = 8
SAMPLE_S = 0.25
FULL_PIPE_BYTES = 32_768  # it has 16 pages, and a write that does not fit one starts the next
SHIM_BUFFER_BYTES = 4096  # what a shim reads at once; its other reads are smaller


class StalledLog(TypedDict):
    """A container whose output has not moved for SAMPLES readings."""

    title: str
    service: str
    driver: str
    address: str  # HOST:PORT; "" if the driver has none, or can start without it
    unread_bytes: int  # in its fuller pipe; 0 if the pipes are still being read
    unsent_bytes: int  # in the connections to that port whose server does not read
    server_unit: str  # the owner's unit that listens there, if it is on this machine


class _Backlog(NamedTuple):
    unread_bytes: int
    copied_bytes: int  # by the shim since it started; 0 while nothing is unread
    unsent_bytes: int


def _find_stalled_logs(context: Context) -> list[StalledLog]:
    """This waits only while some container has a backlog that does not move."""
    containers = running_containers(context)
    first = _read_backlogs(context, containers)
    blocked = {id_ for id_, backlog in first.items() if backlog.unread_bytes}
    queued = {id_ for id_, backlog in first.items() if backlog.unsent_bytes}
    last = first
    for _ in range(SAMPLES):
        containers = [each for each in containers if each["id"] in blocked | queued]
        if not containers:
            return []
        context.probes.wait(SAMPLE_S * context.probes.timeout_factor)
        previous, last = last, _read_backlogs(context, containers)
        for id_, backlog in last.items():
            has_copied = abs(backlog.copied_bytes - first[id_].copied_bytes) >= SHIM_BUFFER_BYTES
            if has_copied or backlog.unread_bytes < previous[id_].unread_bytes:
                blocked.discard(id_)
            if backlog.unsent_bytes < previous[id_].unsent_bytes:
                queued.discard(id_)
    return [
        StalledLog(
            title=container_title(each),
            service=each["service"],
            driver=each["logs"][0],
            address="".join(each["logs"][1:]),
            unread_bytes=last[each["id"]].unread_bytes if each["id"] in blocked else 0,
            unsent_bytes=last[each["id"]].unsent_bytes if each["id"] in queued else 0,
            server_unit=_server_unit(context, "".join(each["logs"][1:])),
        )
        for each in containers
        if each["id"] in blocked | queued
    ]


def _read_backlogs(context: Context, containers: list[StoredContainer]) -> dict[str, _Backlog]:
    """Return the backlog of each container, by its id."""
    queues: dict[tuple[int, int], int] = {}
    if any(container["logs"][1:] for container in containers):
        for table in ("/proc/net/tcp", "/proc/net/tcp6"):
            queues |= parse_stalled_queues(counters.read(context, table, counters.MAX_TABLE_BYTES))
    backlogs = {}
    for container in containers:
        port = counters.find_number(r":(\d+)$", "".join(container["logs"][1:]))
        unsent = sum(count for (_, peer_port), count in queues.items() if peer_port == port)
        pid, unread = container["pid"], 0
        with contextlib.suppress(HostError, PermissionError):  # it has just exited
            unread = max(context.probes.unread_bytes(f"/proc/{pid}/fd/{fd}") for fd in (1, 2))
        copied = _read_by_parent(context, pid) if unread else 0
        backlogs[container["id"]] = _Backlog(unread, copied, unsent)
    return backlogs


def _read_by_parent(context: Context, pid: int) -> int:
    """Return the bytes that a container's shim has read. A busy pipe is nearly always full too.

    The counter of the whole process would include its children, which run the health checks.
    """
    shim = counters.find_number(r"^PPid:\s+(\d+)", counters.read(context, f"/proc/{pid}/status"))
    threads = context.probes.glob(f"/proc/{shim}/task/*/io")
    return sum(counters.find_number(r"^rchar: (\d+)", counters.read(context, io)) for io in threads)


def _server_unit(context: Context, address: str) -> str:
    """Return the system service that listens at HOST:PORT here; "" for the node's own daemons."""
    host, _, port = address.rpartition(":")
    own_addresses = [each.address.partition("/")[0] for each in context.addresses]
    if host not in ("localhost", "127.0.0.1", *own_addresses):
        return ""
    for listener in context.probes.listeners():
        if (listener["protocol"], str(listener["port"])) == ("tcp", port):
            cgroups = counters.read(context, f"/proc/{listener['pid']}/cgroup")
            unit = own_service(cgroups, below="/system.slice/")
            return "" if unit in UNIT_NAMES else unit
    return ""


STALLED_LOGS = FactSource("try.stalled_logs", _find_stalled_logs, is_slow=True)


def _stalled_finding(log: StalledLog) -> Finding:
    taker = f"{log['driver']} at {log['address']}"
    if not log["address"]:
        taker = f"the log driver {log['driver']}"
    evidence = []
    if log["unread_bytes"]:
        evidence.append(f"{log['unread_bytes']} bytes wait in the pipe of its output")
    if log["unsent_bytes"]:
        evidence.append(f"{log['unsent_bytes']} bytes wait to be sent: the server does not read")
    is_blocked = log["unread_bytes"] >= FULL_PIPE_BYTES
    state = "blocks" if is_blocked else "may soon block"
    unit = log["server_unit"]
    if not unit:
        evidence.append("restart the server or the plugin that takes its log")
    evidence.append("with the log option mode=non-blocking, lines are dropped instead")
    return Finding(
        cause=f"{log['title']} {state} on its output, because {taker} does not take its log",
        evidence=tuple(evidence),
        fix=(restarts(shell_command("systemctl", "restart", unit)),) if unit else (),
        service=log["service"],
        severity="fail" if is_blocked else "warn",
        keywords=log["address"],
    )


def _check_logs(facts: Facts) -> Iterator[Finding]:
    """Report log drivers whose endpoint does not answer, and logs that nobody takes."""
    default_driver_error = facts.if_collected(DEFAULT_LOG_ERROR, "")
    if default_driver_error:
        yield failure(
            cause=f"no new container starts, because nobody takes its log: {default_driver_error}",
            evidence=(f"{paths.DAEMON_JSON}: log-driver",),
            explains=("use.start", "use.containers", "use.tasks", "eng.cfg.agent", "eng.cfg.drift"),
        )
    stalled = sorted(facts.if_collected(STALLED_LOGS, []), key=lambda log: log["unread_bytes"])
    yield from map(_stalled_finding, {log["title"]: log for log in stalled}.values())
    for name, error in failed_probes(facts, LOG_LISTENERS).items():
        yield warning(
            cause=f"no answer from {name}: it would not start again",
            evidence=(
                error,
                "once the driver's buffer is full, the program blocks on its output",
                "start that server, or give the container another log driver",
            ),
            service="".join(re.findall(r", where service (\S+) logs$", name)),
        )


CHECKS = (post_startup_check("use.logs", "use", "containers' logs are taken", _check_logs),)
