"""Checks that no limit is reached: of the machine, of a daemon, or of one container.

A limit that is reached is a failure, and explains what follows from it. A limit that is only near,
or was reached long ago, is a note.

On a healthy node, the sources read counters and the ends of logs, and return nothing. Processes are
scanned only if a counter is near its limit, or an error in a log points to a limit. counters.py
defines the kinds of limits, and measurements.py measures them.
"""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Iterable, Iterator
from dataclasses import asdict, fields, replace
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import format_size
from nodeagent.core.redaction import safe_line
from nodeagent.diagnose.collect import Context, FactSource, since_boot_s
from nodeagent.diagnose.engine.data_root import read_containers
from nodeagent.diagnose.host.disks import BROKEN_WITHOUT_DISK
from nodeagent.diagnose.host.kernel import KERNEL_SETTINGS
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.limits import measurements
from nodeagent.diagnose.limits.counters import (
    LIMITS,
    RECENT_S,
    REFUSAL_WARNS_S,
    Owner,
    Usage,
    daemon_units,
    find_error,
    find_number,
    has_failed,
    is_near,
    read,
    read_errors,
)
from nodeagent.diagnose.services.failures import update_command
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Check, CheckPatterns, Facts, Finding, Remedy, Severity
from nodeagent.shared.fixes import A_SERVER, Fix, Fixes, restarts, safe

MAX_CAUSE_LENGTH = 160
SEVERITIES: tuple[Severity, ...] = ("fail", "warn", "info")

BROKEN_CONTAINERS = ("eng.containers", "use.containers", "use.tasks", "use.ports")
# Not eng.cfg.*: a wrong file is wrong with any limit.
BROKEN_ENGINE = (
    *("unit.docker", "unit.containerd", "eng.[!c]*", "eng.containerd", "swarm.*", "ag.status"),
    *("consul.services", "consul.containers", *BROKEN_CONTAINERS),
)
BROKEN_CONSUL = ("unit.consul", "unit.systemengine", "use.names", *BROKEN_WITHOUT_CLUSTER)
BROKEN_BY_DAEMON = {
    paths.ENGINE_UNIT: BROKEN_ENGINE,
    paths.CONTAINERD_UNIT: BROKEN_ENGINE,
    paths.CONSUL_UNIT: BROKEN_CONSUL,
    paths.SYSTEM_ENGINE_UNIT: BROKEN_CONSUL,
    paths.AGENT_UNIT: ("unit.agent", "ag.status", "ag.silent", "ag.watchdog", "consul.services"),
}
BROKEN_MACHINE = ("host.net.peers", "host.dns", "unit.*", *BROKEN_ENGINE, *BROKEN_CONSUL)
# When these run out, only a program that requests another one fails. Until then it is a warning.
SELDOM_NEEDED = ("subnets", "addresses", "aio", "ptys", "inotify-instances", "inotify-watches")
# The counters that bundles of 0.2.0 have in the source `host.settings`.
COUNTERS_IN_SETTINGS = (
    ("conntrack", "conntrack_count", "conntrack_max"),
    ("files", "files", "files_max"),
    ("threads", "tasks", "threads_max"),
)
MANY_ZOMBIES = 100


class Zombies(TypedDict):
    """The processes of a container that have exited, and that nobody has waited for."""

    container: str
    service: str
    count: int
    parent: str  # the program that has most of them
    is_parent_first: bool  # it is the container's first process, which inherits all orphans


def _check_node_limits(facts: Facts) -> Iterator[Finding]:
    usages = _load(facts.if_collected(NODE_LIMITS, []))
    settings = facts.known(KERNEL_SETTINGS) or {}
    for kind, used_key, limit_key in COUNTERS_IN_SETTINGS:
        used, limit = settings.get(used_key, 0), settings.get(limit_key, 0)
        if is_near(used, limit):
            source = f"sysctl {LIMITS[kind].setting}"
            usages.append(Usage(kind=kind, used=used, limit=limit, source=source))
    yield from _findings(usages)


def _check_container_limits(facts: Facts) -> Iterator[Finding]:
    """A volume that does not answer is left to the check use.disks."""
    entries = facts.if_collected(CONTAINER_LIMITS, [])
    usages = _load([*entries, *(facts.known(CONTAINER_SPACES) or ())])
    yield from _findings(usages)
    reported = {usage.service or usage.container for usage in usages if usage.has_zombies}
    for zombies in sorted(facts.known(ZOMBIES) or (), key=lambda each: -each["count"]):
        owner = zombies["service"] or zombies["container"]
        if owner not in reported:
            reported.add(owner)
            yield _zombie_finding(zombies)


def _zombie_finding(zombies: Zombies) -> Finding:
    """An init reaps only orphans, so it does not help if their parent is still running."""
    service, parent = zombies["service"], zombies["parent"]
    title = f"service {service}" if service else f"container {zombies['container']}"
    evidence = ["each takes a process id, until the container can start no more processes"]
    fix: Fixes = ()
    if not zombies["is_parent_first"]:
        evidence.append(f"that is a bug in {parent}: a restart removes them for a while")
    elif service:
        fix = (update_command(service, "--init"),)
        evidence.append("an init reaps orphans, as of health checks: add `init: true` to its file")
    else:
        evidence.append("an init reaps orphans, as of health checks: create it again with --init")
    return Finding(
        cause=f"{title} has {zombies['count']} zombie processes, which {parent} does not wait for",
        evidence=tuple(evidence),
        fix=fix,
        service=service,
        severity="warn" if zombies["count"] >= MANY_ZOMBIES else "info",
    )


def _load(entries: Iterable[JsonObject]) -> list[Usage]:
    """Parse the facts, skipping the kinds and keys that only a later release knows."""
    names = {field.name for field in fields(Usage)}
    known = [entry for entry in entries if entry["kind"] in LIMITS]
    return [Usage(**{name: entry[name] for name in names & entry.keys()}) for entry in known]


def _findings(usages: list[Usage]) -> Iterator[Finding]:
    """Yield the worst finding first, and a single finding for all tasks of one service."""
    reported = set()
    for usage in sorted(usages, key=lambda usage: SEVERITIES.index(_severity(usage))):
        whose = usage.host_path or _describe_owner(usage)
        key = (usage.kind, whose)
        if key not in reported:
            reported.add(key)
            yield _make_finding(usage)


def _severity(usage: Usage) -> Severity:
    age_s = usage.refused_s_ago
    if age_s is not None and age_s <= RECENT_S:
        return "fail"
    used = usage.used or 0
    share = LIMITS[usage.kind].full_share
    is_full = used >= share * usage.limit
    # The Engine hands out every last subnet and address, so a near limit refuses none.
    if usage.error and (is_full or (share < 1 and is_near(used, usage.limit))):
        return "fail"
    if is_full:
        return "warn" if usage.kind in SELDOM_NEEDED else "fail"
    return "warn" if age_s is not None and age_s <= REFUSAL_WARNS_S else "info"


def _make_finding(usage: Usage) -> Finding:
    severity = _severity(usage)
    advice = Remedy() if severity == "info" else _advise(usage)
    evidence = (
        f"{usage.source}: {_format_amount(usage, usage.limit)}",
        f"held by {', '.join(usage.holders)}" if usage.holders else "",
        usage.refusal,
        usage.error,
        f"its task here is container {usage.container}" if usage.service else "",
        *advice.notes,
    )
    return Finding(
        cause=_describe(usage, severity),
        evidence=tuple(filter(None, evidence)),
        fix=advice.fix,
        look=advice.look,
        service=usage.service,
        severity=severity,
        confidence="likely" if usage.used is None else "proved",
        explains=() if severity == "info" else _consequences(usage),
        keywords=f"{usage.container} {usage.unit} {LIMITS[usage.kind].setting}",
    )


def _format_amount(usage: Usage, amount: int) -> str:
    return format_size(amount) if LIMITS[usage.kind].is_bytes else str(amount)


def _describe_owner(usage: Usage) -> str:
    owner = usage.unit
    if usage.service:
        owner = f"service {usage.service}"
    elif usage.container:
        owner = f"container {usage.container}"
    if usage.kind == "subnets":
        return "the Engine's address pool"
    if usage.kind == "addresses":
        return f"network {usage.subject}"
    if usage.host_path:
        return f"the volume {usage.host_path} of {owner}"
    if usage.subject and owner:
        return f"{usage.subject} of {owner}"
    return usage.subject or owner or "this machine"


def _describe(usage: Usage, severity: Severity) -> str:
    """Return the cause: the owner, the limit, its value and use, and details if they fit."""
    limit = LIMITS[usage.kind]
    state = "has reached"
    if severity == "info":
        state = "is near" if usage.refused_s_ago is None else "once reached"
    setting = f" ({limit.setting})" if usage.unit or "." in limit.setting else ""
    value = _format_amount(usage, usage.limit)
    amount = value
    if usage.used is not None:
        amount = f"{_format_amount(usage, usage.used)} of {value} in use"
    detail = ""
    if usage.is_down:
        detail = ", and has ended"
    elif usage.refusal and limit.is_bytes:
        amount = value
        detail = f", and {usage.refusal}"
    elif usage.holders and (usage.has_zombies or not (usage.container or usage.pid)):
        detail = f", most by {usage.holders[0]}"
    cause = f"{_describe_owner(usage)} {state} its limit of {limit.content}{setting}: {amount}"
    if usage.kind == "space" and severity != "info":
        cause = f"{_describe_owner(usage)} is full: {amount}"
    return cause + detail if len(cause + detail) <= MAX_CAUSE_LENGTH else cause


def _consequences(usage: Usage) -> CheckPatterns:
    """Return the checks that fail because of a limit."""
    killed = ("host.mem.oom",) if usage.kind == "memory" and usage.unit else ()
    if usage.container:
        own = "use.tasks" if usage.service else "use.containers"
        return (own, "eng.containers", "use.ports", *(("use.disks",) if usage.subject else ()))
    if usage.unit in BROKEN_BY_DAEMON:
        return (*killed, *BROKEN_BY_DAEMON[usage.unit])
    if usage.subject == "/run":
        consequences = (*BROKEN_WITHOUT_DISK, *BROKEN_CONTAINERS)
        if usage.kind == "inodes":
            return ("host.disk.inodes", *consequences)
        # If no big file is visible, that check may find a deleted one that is still open.
        return ("host.disk.space", *consequences) if usage.holders else consequences
    if usage.is_tmpfs:
        return ("use.disks", "use.packages", *BROKEN_CONTAINERS)
    if usage.kind in ("subnets", "addresses", "aio", "ptys"):
        return BROKEN_CONTAINERS
    return (*killed, *BROKEN_MACHINE)


# -- Sources of facts

MAX_CONTAINERS = 32  # whose counters are read, unless with --deep


def _node_usages(context: Context) -> list[JsonObject]:
    daemons = list(_running_daemons(context))
    usages = [*measurements.kernel_usages(context), *measurements.host_tmpfs_usages(context)]
    usages += _shared_cgroups(context, (*daemons, *context.cached(_running_containers)))
    for daemon in daemons:
        usages += measurements.program_usages(context, daemon)
    with contextlib.suppress(HostError):
        usages += _failed_daemons(context)
    usages += measurements.address_usages(context)
    return [asdict(usage) for usage in usages]


def _running_daemons(context: Context) -> Iterator[measurements.Program]:
    uptime_s = context.probes.clock()["uptime_s"]
    for name, unit in daemon_units(context).items():
        pid = int(unit.get("MainPID") or 0)
        if pid:
            age_s = uptime_s - since_boot_s(unit, "ExecMainStart")
            cgroups = measurements.read_cgroups(context, pid)
            yield measurements.Program(
                owner=Owner(unit=name), writer=name, pid=pid, age_s=age_s, cgroups=cgroups
            )


def _shared_cgroups(context: Context, programs: Iterable[measurements.Program]) -> Iterator[Usage]:
    """Measure the slices above these programs, and the root, which is limited in a container."""
    shared: list[measurements.Cgroup] = []
    for program in programs:
        for cgroup in program.cgroups:
            shared += cgroup.ancestors()
            if not program.owns(cgroup):
                shared.append(cgroup)
    for cgroup in dict.fromkeys(shared):
        name = posixpath.basename(cgroup.path)
        for usage in measurements.cgroup_usages(context, cgroup, None):
            if name.endswith((".slice", ".service")):
                yield replace(usage, unit=name)
            else:
                yield replace(usage, subject=f"cgroup {cgroup.path}")


def _failed_daemons(context: Context) -> Iterator[Usage]:
    """Yield the limits that made daemons exit. Their cgroups and counters no longer exist."""
    for name, unit in daemon_units(context).items():
        if not has_failed(unit):
            continue
        errors = {kind: find_error(context, kind, name) for kind in ("tasks", "open-files")}
        kinds = [kind for kind, error in errors.items() if error]
        if unit["Result"] == "oom-kill":
            kinds.append("memory")
        for kind in kinds:
            setting = "LimitNOFILESoft" if kind == "open-files" else LIMITS[kind].setting
            command = ("systemctl", "show", "--value", "-p", setting, name)
            limit = find_number(r"^(\d+)$", context.probes.run(*command))
            # A limit that was raised since, or is as high as by default, is not the cause.
            if limit and (kind == "memory" or limit < LIMITS[kind].at_least):
                yield Usage(
                    kind=kind,
                    unit=name,
                    limit=limit,
                    used=None,
                    source=" ".join(command),
                    error=errors.get(kind, ""),
                    refused_s_ago=0.0,
                    is_down=True,
                )


def _examined_containers(context: Context) -> list[StoredContainer]:
    """Return running containers: those with errors, then those with limits, then the newest."""
    writers = {error.writer for error in context.cached(read_errors)}

    def priority(container: StoredContainer) -> tuple[bool, bool, float]:
        has_limit = any(value not in ("0", "-1") for value in container["limits"].values())
        return container["id"] in writers, has_limit, container["began_at"]

    running = [each for each in context.cached(read_containers) if each["state"] == "running"]
    running.sort(key=priority, reverse=True)
    return running if context.is_deep else running[:MAX_CONTAINERS]


def _owner(container: StoredContainer) -> Owner:
    return Owner(container=container["name"], service=container["service"])


def _running_containers(context: Context) -> list[measurements.Program]:
    now = context.probes.clock()["now"]
    return [
        measurements.Program(
            owner=_owner(container),
            writer=container["id"],
            pid=container["pid"],
            age_s=now - container["began_at"],
            cgroups=measurements.read_cgroups(context, container["pid"]),
        )
        for container in context.cached(_examined_containers)
    ]


def _container_usages(context: Context) -> list[JsonObject]:
    usages = list(_killed_containers(context))
    for program in context.cached(_running_containers):
        usages += measurements.program_usages(context, program)
        if find_error(context, "ports", program.writer):
            for usage in measurements.ephemeral_ports(context, program.pid):
                usages.append(measurements.with_owner(usage, program.owner))
    return [asdict(usage) for usage in usages]


def _killed_containers(context: Context) -> Iterator[Usage]:
    """Yield the memory limits that killed containers which should be running, except tasks."""
    for container in context.cached(read_containers):
        limit = find_number(r"^(\d+)$", container["limits"]["memory"])
        should_run = container["policy"] != "no" and not container["service"]
        has_ended = container["state"] in ("exited", "restarting")
        if limit and should_run and has_ended and container["is_killed"]:
            yield Usage(
                kind="memory",
                container=container["name"],
                limit=limit,
                used=None,
                source="docker inspect: OOMKilled, Memory",
                refused_s_ago=0.0,
                is_down=True,
            )


def _container_spaces(context: Context) -> list[JsonObject]:
    """Measure containers' file systems. It is a separate source, as a network volume may hang."""
    usages = []
    for container in context.cached(_examined_containers):
        for usage in measurements.container_space_usages(context, container):
            usages.append(asdict(measurements.with_owner(usage, _owner(container))))
    return usages


def _find_zombies(context: Context) -> list[Zombies]:
    found = []
    for program in context.cached(_running_containers):
        count, by_parent = measurements.count_zombies(context, program)
        if count:
            parent = max(by_parent, key=by_parent.__getitem__)
            zombies = Zombies(
                container=program.owner.container,
                service=program.owner.service,
                count=count,
                parent=safe_line(read(context, f"/proc/{parent}/comm").strip()),
                is_parent_first=parent == program.pid,
            )
            found.append(zombies)
    return found


ZOMBIES = FactSource("limits.zombies", _find_zombies)
NODE_LIMITS = FactSource("limits.node", _node_usages)
CONTAINER_LIMITS = FactSource("limits.containers", _container_usages)
CONTAINER_SPACES = FactSource("limits.volumes", _container_spaces)


# -- Advice for raising limits

RAISE_FACTOR = 2  # for every limit, also that of a task that has run out of memory
LAST_PORT = 65535
DEFAULT_FIRST_PORT = 32768  # below it are the ports that the Swarm publishes automatically
PORT_REUSE = "net.ipv4.tcp_tw_reuse=1"  # of ports in TIME_WAIT


def _advise(usage: Usage) -> Remedy:
    """Return how to raise a limit that is reached, both immediately and permanently.

    The commands state the new value, so that running them twice does not raise the limit twice.
    """
    limit = LIMITS[usage.kind]
    raised = RAISE_FACTOR * max(usage.limit, usage.used or 0)
    value = min(max(raised, limit.at_least), limit.at_most)
    if usage.kind in ("subnets", "addresses"):
        return _for_networks(usage)
    if usage.kind in ("space", "shm", "inodes"):
        return _for_file_system(usage, value)
    if usage.kind == "ports":
        return _for_ports(usage)
    if value <= usage.limit:
        return Remedy(
            notes=("this limit cannot be raised: restart the biggest holder, which is leaking",)
        )
    if "." in limit.setting:
        return Remedy(_sysctl_commands(usage.kind, limit.setting, value))
    if usage.service:
        return _for_service(usage, value)
    if usage.container:
        return _for_container(usage, value)
    if usage.unit:
        return Remedy(_unit_commands(usage, value))
    return Remedy(notes=("no unit sets this limit: raise it where the cgroup or machine was made",))


def _set_sysctl(assignment: str) -> Fix:
    """The file's name sorts after those of packages and of the owner, so its value is the last."""
    file = f"/etc/sysctl.d/zz-{assignment.partition('=')[0]}.conf"
    now, persist = shell_command("sysctl", "-w", assignment), shell_command("echo", assignment)
    return safe(f"{now} && {persist} >{file}")


def _sysctl_commands(kind: str, setting: str, value: int) -> Fixes:
    commands = [_set_sysctl(f"{setting}={value}")]
    if kind == "conntrack":  # the setting exists only once the module is loaded
        commands.append(safe("echo nf_conntrack >/etc/modules-load.d/nf_conntrack.conf"))
    return tuple(commands)


def _unit_commands(usage: Usage, value: int) -> Fixes:
    """Use a drop-in: the owner's override.conf would win over a persistent `set-property`."""
    unit = usage.unit
    setting = LIMITS[usage.kind].setting
    text = str(value)
    now = shell_command("systemctl", "set-property", "--runtime", unit, f"{setting}={value}")
    if usage.kind == "open-files":
        text = _soft_and_hard(usage, value)
        main_pid = shell_command("systemctl", "show", "--value", "-p", "MainPID", unit)
        now = f'prlimit --pid "$({main_pid})" --nofile={text}'
    section = "Slice" if usage.unit.endswith(".slice") else "Service"
    directory = f"/etc/systemd/system/{unit}.d"
    write = shell_command("printf", rf"[{section}]\n{setting}={text}\n")
    file = shell_command(f"{directory}/zz-{setting}.conf")
    mkdir = shell_command("mkdir", "-p", directory)
    persist = f"{mkdir} && {write} >{file} && systemctl daemon-reload"
    if usage.is_down:
        start = (shell_command("systemctl", each, unit) for each in ("reset-failed", "start"))
        return (safe(persist), safe(" && ".join(start)))
    return (safe(now), safe(persist))


def _soft_and_hard(usage: Usage, value: int) -> str:
    return f"{value}:{max(value, usage.hard_limit)}"


def _update_service(usage: Usage, *options: str | int) -> Remedy:
    command = shell_command("docker", "service", "update", "--detach", *options, usage.service)
    update = restarts(command, place=A_SERVER, updates_service=True)
    return Remedy((update,), ("the update replaces its tasks; change its stack file too, if any",))


def _for_service(usage: Usage, value: int) -> Remedy:
    if usage.kind == "open-files":
        return _update_service(usage, "--ulimit-add", f"nofile={_soft_and_hard(usage, value)}")
    if usage.kind == "tasks" and usage.has_zombies:
        return _update_service(usage, "--init")
    if usage.kind == "tasks":
        return _update_service(usage, "--limit-pids", value)
    return _update_service(usage, "--limit-memory", value)


def _until_recreated(command: str, option: str) -> Remedy:
    return Remedy(
        (safe(command),), (f"that lasts until it restarts: create it again with {option}",)
    )


def _for_container(usage: Usage, value: int) -> Remedy:
    name = usage.container
    if usage.kind == "open-files":
        limits = _soft_and_hard(usage, value)
        # By the time this is typed, the pid may belong to another program.
        is_same = shell_command("grep", "-qs", usage.container_id, f"/proc/{int(usage.pid)}/cgroup")
        command = f"{is_same} && prlimit --pid {int(usage.pid)} --nofile={limits}"
        return _until_recreated(command, f"--ulimit nofile={limits}")
    if usage.kind == "tasks":
        note = "nothing waits for its processes: create it again with --init"
        command = shell_command("docker", "update", "--pids-limit", value, name)
        return Remedy((safe(command),), (note,) if usage.has_zombies else ())
    # The Engine refuses a memory limit above the limit for memory plus swap, by default twice it.
    update = safe(
        shell_command("docker", "update", "--memory", value, "--memory-swap", 2 * value, name)
    )
    return Remedy(
        (update, safe(shell_command("docker", "start", name))) if usage.is_down else (update,)
    )


def _container_pid(usage: Usage) -> str:
    inspect = shell_command("docker", "inspect", "-f", "{{.State.Pid}}", usage.container)
    return f'"$({inspect})"'


def _for_ports(usage: Usage) -> Remedy:
    first = min(usage.first_port, DEFAULT_FIRST_PORT)
    settings = (f"{LIMITS['ports'].setting}={first} {LAST_PORT}", PORT_REUSE)
    if usage.service:
        return _update_service(usage, "--sysctl-add", settings[0], "--sysctl-add", settings[1])
    if usage.container:
        sysctl = shell_command("sysctl", "-w", *settings)
        command = f"nsenter --target {_container_pid(usage)} --net {sysctl}"
        return _until_recreated(command, "--sysctl for both")
    return Remedy(tuple(map(_set_sysctl, settings)), look=("ss -tanp",))


def _for_file_system(usage: Usage, value: int) -> Remedy:
    is_inodes = usage.kind == "inodes"
    path = usage.host_path or usage.subject
    is_on_host = bool(usage.host_path) or not usage.container
    measure = "--inodes" if is_inodes else "-h"
    du = shell_command("du", "-ax", measure, "-d2", path)
    look = (f"{du} | sort -h | tail",) if is_on_host else ()
    if not usage.is_tmpfs:
        return Remedy(notes=("delete what is not needed there, or enlarge that disk",), look=look)
    option = f"nr_inodes={value}" if is_inodes else f"size={value}"
    if is_on_host:
        mount_point = shell_command("findmnt", "-fno", "TARGET", "-T", path)
        remount = f'mount -o remount,{option} "$({mount_point})"'
        note = f"that lasts until the next boot: to keep it, set {option} in /etc/fstab"
        return Remedy((safe(remount),), (note,), look)
    if usage.service and not is_inodes:
        mount = f"type=tmpfs,target={path},tmpfs-size={value}"
        return _update_service(usage, "--mount-add", mount)
    words = shell_command("-o", f"remount,{option}", path)
    remount = f"mount --namespace {_container_pid(usage)} {words}"
    is_shm_size = path == "/dev/shm" and not is_inodes
    run_option = (
        f"--shm-size {value}" if is_shm_size else shell_command("--tmpfs", f"{path}:{option}")
    )
    return _until_recreated(remount, run_option)


def _for_networks(usage: Usage) -> Remedy:
    if usage.kind == "addresses":
        note = "a network cannot grow: create it again with a larger --subnet that is free"
        return Remedy(
            notes=(note,), look=(shell_command("docker", "network", "inspect", usage.subject),)
        )
    note = "remove networks that are not needed, or add to default-address-pools in engine.options"
    return Remedy(notes=(note,), look=("docker network ls --filter dangling=true", "ip route"))


HOST_CHECKS = (
    Check(
        "host.limits", "host", "no limit of the machine or a daemon is reached", _check_node_limits
    ),
)
USE_CHECKS = (
    Check("use.limits", "use", "no container has reached a limit", _check_container_limits),
)
