"""Checks that no limit is reached: of the machine, of a daemon, or of one container.

A limit that is reached is a failure, and explains what follows from it. One that is only near, or
was reached long ago, is a note.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import fields

from nodeagent.core import paths
from nodeagent.core.quantities import format_size
from nodeagent.diagnose.host.disks import BROKEN_WITHOUT_DISK
from nodeagent.diagnose.host.forwarding_sysctls import KERNEL_SETTINGS
from nodeagent.diagnose.limits.how_to_raise import advise
from nodeagent.diagnose.limits.kinds_and_thresholds import (
    LIMITS,
    RECENT_S,
    REFUSAL_WARNS_S,
    Usage,
    is_near,
)
from nodeagent.diagnose.limits.select_daemons_and_containers import (
    CONTAINER_LIMITS,
    CONTAINER_SPACES,
    NODE_LIMITS,
)
from nodeagent.diagnose.run_checks_and_find_cause import BROKEN_WITHOUT_CLUSTER
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Advice, Check, CheckPatterns, Facts, Finding, Severity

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
# Without these, only a program that asks for one more fails. Until one has, that is a warning.
SELDOM_NEEDED = ("subnets", "addresses", "aio", "ptys", "inotify-instances", "inotify-watches")
# The counters that bundles of 0.2.0 have in the source `host.settings`.
COUNTERS_IN_SETTINGS = (
    ("conntrack", "conntrack_count", "conntrack_max"),
    ("files", "files", "files_max"),
    ("threads", "tasks", "threads_max"),
)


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
    yield from _findings(_load([*entries, *(facts.known(CONTAINER_SPACES) or ())]))


def _load(entries: Iterable[JsonObject]) -> list[Usage]:
    """Read facts, without the kinds and keys that only a later release knows."""
    names = {field.name for field in fields(Usage)}
    known = [entry for entry in entries if entry["kind"] in LIMITS]
    return [Usage(**{name: entry[name] for name in names & entry.keys()}) for entry in known]


def _findings(usages: list[Usage]) -> Iterator[Finding]:
    """Yield the worst first, and one for all tasks of a service that have reached one limit."""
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
    advice = Advice() if severity == "info" else advise(usage)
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
    """Return the cause: whose limit of what, its value and use, and what else there is room for."""
    limit = LIMITS[usage.kind]
    verb = "has reached"
    if severity == "info":
        verb = "is near" if usage.refused_s_ago is None else "once reached"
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
    cause = f"{_describe_owner(usage)} {verb} its limit of {limit.content}{setting}: {amount}"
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
        # If no big file is to be seen, that check may find a deleted one that is still open.
        return ("host.disk.space", *consequences) if usage.holders else consequences
    if usage.is_tmpfs:
        return ("use.disks", "use.packages", *BROKEN_CONTAINERS)
    if usage.kind in ("subnets", "addresses", "aio", "ptys"):
        return BROKEN_CONTAINERS
    return (*killed, *BROKEN_MACHINE)


HOST_CHECKS = (
    Check(
        "host.limits", "host", "no limit of the machine or a daemon is reached", _check_node_limits
    ),
)
USE_CHECKS = (
    Check("use.limits", "use", "no container has reached a limit", _check_container_limits),
)
