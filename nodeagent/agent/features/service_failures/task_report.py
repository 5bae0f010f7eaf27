"""Builds a node's report on a failed task, from its container, the Engine's log and the node."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

from nodeagent.agent.features.service_failures.records import (
    MAX_EXAMINED,
    MAX_INPUT_LENGTH,
    LocalVolume,
    MountSource,
    OverlappingNetwork,
    PortHolder,
    ReportRequest,
    TaskReport,
    excerpt,
    options_text,
    printable,
)
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.machine.linux import proc
from nodeagent.machine.linux.proc_net import parse_listeners
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import DEFAULT_HEALTH_RETRIES, DEFAULT_HEALTH_TIMEOUT_S
from nodeagent.machine.volumes.listings import Volume

MAX_PULL_ERROR_LENGTH = 600
NANOSECONDS = 10**9
SHELLS = ("sh", "ash", "bash", "dash", "zsh")

# moby daemon/cluster/executor/container/controller.go, in the log formats `text` and `json`.
_PULL_FAILED = "pulling image failed"
_ERROR_FIELD = re.compile(r'(?: error=|"error":)(?:"((?:[^"\\]|\\.)*)|(\S+))')
_LOOPBACK_ADDRESS = re.compile(
    r"(?:(?P<scheme>\w+)://)?(?P<host>localhost|127\.0\.0\.1|\[::1\])(?:[: ](?P<port>\d{1,5})\b)?"
    r"(?![\w.:])"
)


def make_task_report(
    task_id: str, container: JsonObject | None, engine_log: Sequence[str]
) -> TaskReport:
    """Return what this node knows about a task.

    `container` is the output of `docker inspect`, or None if there is no container. `engine_log`
    contains lines of dockerd's journal, the oldest first.
    """
    report = TaskReport(task_id=task_id, pull_error=_pull_error(task_id, engine_log))
    if not container:
        return report
    state = _field(container, "State", dict)
    config = _field(container, "Config", dict)
    program = re.split("[ =]", printable(_field(container, "Path", str)))[0]
    is_shell = program.rpartition("/")[2] in SHELLS
    report = replace(
        report,
        has_container=True,
        is_oom_killed=_field(state, "OOMKilled", bool),
        program=excerpt(program),
        working_directory=excerpt(printable(_field(config, "WorkingDir", str))),
        is_bare_shell=is_shell and not container.get("Args") and not config.get("Tty"),
        user=excerpt(printable(_field(config, "User", str))),
    )
    return _with_health(report, _field(state, "Health", dict), _field(config, "Healthcheck", dict))


def _with_health(report: TaskReport, health: JsonObject, settings: JsonObject) -> TaskReport:
    """Add the health check's results.

    `Health.Status` is of no use here: the Engine sets it to "unhealthy" whenever a container ends.
    """
    results = _field(health, "Log", list)
    failures = [result for result in results if _field(result, "ExitCode", int) != 0]
    if not failures:
        return report
    # A check that runs while the container is being stopped fails for that reason alone.
    earlier = [result for result in failures if not _was_interrupted(result)]
    failure = (earlier or failures)[-1]
    retries = _field(settings, "Retries", int) or DEFAULT_HEALTH_RETRIES
    timeout_s = _field(settings, "Timeout", int) / NANOSECONDS or DEFAULT_HEALTH_TIMEOUT_S
    return replace(
        report,
        health_output=_health_output(_field(failure, "Output", str)),
        health_exit_code=_field(failure, "ExitCode", int),
        is_unhealthy=_field(health, "FailingStreak", int) >= retries,
        has_passed_health_check=results[-1] is not failures[-1],
        health_start_period_s=_field(settings, "StartPeriod", int) // NANOSECONDS,
        health_timeout_s=round(timeout_s),
        health_address=_loopback_address(" ".join(map(str, _field(settings, "Test", list)))),
    )


def _loopback_address(command: str) -> str:
    """Return the loopback host and port in a command; the rest of the command may be secret."""
    match = _LOOPBACK_ADDRESS.search(command)
    port = match and (match["port"] or {"http": "80", "https": "443"}.get(match["scheme"]))
    return f"{match['host']}:{port}" if match and port else ""


def _was_interrupted(result: JsonObject) -> bool:
    # runc's exec.go and process_linux.go, and moby daemon/errors.go
    words = "stopped (state|container)|executing setns process|is not running"
    has_ended = re.search(words, _field(result, "Output", str))
    return _field(result, "ExitCode", int) == 137 or has_ended is not None


def _health_output(output: str) -> str:
    """Return a check's output in one line, without the progress meter of curl."""
    if "% Total" in output and "curl: (" in output:
        output = output[output.rindex("curl: (") :]
    return excerpt(printable(output))


def _pull_error(task_id: str, engine_log: Sequence[str]) -> str:
    for line in reversed(engine_log):
        if _PULL_FAILED not in line or task_id not in line:
            continue
        field = _ERROR_FIELD.search(line[: 2 * MAX_INPUT_LENGTH])
        if field:
            escaped = (field[1] or field[2] or "").replace("\\n", " ")
            error = re.sub(r'\\(["\\])', r"\1", escaped)
            return excerpt(printable(error), MAX_PULL_ERROR_LENGTH)
    return ""


def _field(parent: object, key: str, json_type: type) -> Any:
    """Return a member of a JSON object, or the type's empty value if it is not of that type."""
    value = parent.get(key) if isinstance(parent, dict) else None
    return value if isinstance(value, json_type) else json_type()


# -- Examining the node

Subject = TypeVar("Subject")
Found = TypeVar("Found")

MAX_PROGRAMS = 3
_SERVICE_LABEL = "com.docker.swarm.service.name"
_VOLUME_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,199}", re.ASCII)
_CGROUP_ROOTS = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified")  # the second beside cgroup v1
_DIFFERENT_IN_SANDBOX = ("/dev/", "/proc/", "/sys/")  # see nodeagent.service


@frozen_dataclass
class NodeExaminer:
    """Examines the ports, subnets, volumes and paths that a failed task needs on this node.

    Anything that fails, or is not reached before the deadline, is left out.
    """

    host: Host
    deadline: float  # by the monotonic clock

    def complete(
        self, report: TaskReport, request: ReportRequest, container: JsonObject
    ) -> TaskReport:
        """Return the report, with this node's findings on what the task needs."""
        mounts = nested_object(container, "HostConfig").get("Mounts") or ()
        bind_sources = [mount.get("Source") for mount in mounts if mount.get("Type") == "bind"]
        return replace(
            report,
            port_holders=self._each(self._port_holders, request.ports),
            networks=self._each(self._overlapping_networks, request.subnets),
            volumes=self._each(self._volume, request.volumes),
            sources=self._each(self._source, (*bind_sources, *request.volumes)),
        )

    def listeners(self, service: str) -> tuple[str, ...] | None:
        """Return the TCP sockets of a running task whose health check fails; None if there is none.

        The sockets of the failed task closed when it ended, so its successor is examined instead.
        """
        filters = json.dumps({"label": [f"{_SERVICE_LABEL}={service}"]})
        for each in self.host.engine.query(f"/containers/json?filters={quote(filters)}") or ():
            state = _field(self.host.engine.query(f"/containers/{each['Id']}/json"), "State", dict)
            if not _field(_field(state, "Health", dict), "FailingStreak", int):
                continue
            directory = Path(f"/proc/{_field(state, 'Pid', int)}/net")
            with contextlib.suppress(HostError):  # it has just ended
                tables = [self.host.files.read(directory / name) for name in ("tcp", "tcp6")]
                if tables[0] is not None:
                    sockets = parse_listeners("".join(filter(None, tables)), "tcp")
                    return tuple(sorted({socket.endpoint for socket in sockets}))
        return None

    def _each(
        self, examine: Callable[[Subject], Iterable[Found]], subjects: Iterable[Subject]
    ) -> tuple[Found, ...]:
        found: list[Found] = []
        for subject in subjects:
            if self.host.clock.monotonic() > self.deadline or len(found) >= MAX_EXAMINED:
                break
            with contextlib.suppress(HostError, ValueError, TypeError, KeyError, AttributeError):
                found += examine(subject)
        return tuple(found)

    def _port_holders(self, port_and_protocol: str) -> Iterator[PortHolder]:
        number, _, protocol = port_and_protocol.partition("/")
        port = int(number)
        containers = self.host.engine.query("/containers/json") or ()
        for container in containers:
            published = [
                (each.get("PublicPort"), each["Type"]) for each in container["Ports"] or ()
            ]
            if (port, protocol) in published:
                yield _container_as_holder(port, container)
                return
        by_id = {container["Id"]: container for container in containers}
        for cgroup in self.host.network.listening_cgroups(port, protocol):
            ids = [each for each in proc.container_ids(cgroup) if each in by_id]
            if ids:  # the container is in the host's network
                yield _container_as_holder(port, by_id[ids[0]])
            else:
                unit = proc.innermost_unit(cgroup)
                yield PortHolder(port=port, unit=unit, programs=self._programs(cgroup))

    def _programs(self, cgroup: str) -> str:
        """Return a cgroup's programs. Finding the socket's owner would need CAP_SYS_PTRACE."""
        names = set()
        with contextlib.suppress(HostError):
            lists = [Path(f"{root}{cgroup}/cgroup.procs") for root in _CGROUP_ROOTS]
            pids = "".join(self.host.files.read(path) or "" for path in lists)
            for pid in pids.split()[:MAX_EXAMINED]:
                names.add((self.host.files.read(Path(f"/proc/{pid}/comm")) or "").strip())
        return ", ".join(sorted(names - {""})[:MAX_PROGRAMS])

    def _overlapping_networks(self, subnet: str) -> Iterator[OverlappingNetwork]:
        wanted = ipaddress.ip_network(subnet, strict=False)
        for network in sorted(self.host.engine.query("/networks"), key=lambda each: each["Name"]):
            for pool in nested_object(network, "IPAM").get("Config") or ():
                own = str(pool.get("Subnet") or "")
                if own and ipaddress.ip_network(own, strict=False).overlaps(wanted):
                    yield OverlappingNetwork(
                        id=network["Id"], name=network["Name"], subnet=own, overlaps=subnet
                    )

    def _inspect_volume(self, name: str) -> JsonObject:
        is_name = _VOLUME_NAME.fullmatch(name)
        return (self.host.engine.query(f"/volumes/{name}") or {}) if is_name else {}

    def _volume(self, name: str) -> Iterator[LocalVolume]:
        volume = self._inspect_volume(name)
        if volume.get("Driver") == "local":  # a plugin need not return its options
            options = nested_object(volume, "Options")
            yield LocalVolume(
                name=name, options=options_text(options), has_device=bool(options.get("device"))
            )

    def _source(self, source: str) -> Iterator[MountSource]:
        is_path = source.startswith("/")
        path = source if is_path else _volume_path(Volume(self._inspect_volume(source)))
        if not path.startswith("/") or f"{path}/".startswith(_DIFFERENT_IN_SANDBOX):
            return
        status = self.host.files.status(Path(path))
        if status is not None:
            yield MountSource(source=source, path=path, status=status)


def _container_as_holder(port: int, container: JsonObject) -> PortHolder:
    service = nested_object(container, "Labels").get(_SERVICE_LABEL) or ""
    return PortHolder(port=port, container=container["Names"][0].lstrip("/"), service=service)


def _volume_path(volume: Volume) -> str:
    """Return where a volume's files are; "" if they are there only while a container runs."""
    return str(volume.path) if volume.driver == "local" and not volume.is_device else ""
