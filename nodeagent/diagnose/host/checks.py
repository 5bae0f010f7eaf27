"""Checks the machine's memory, clock and kernel, and lists all checks of the machine itself.

Each check is a generator: it gets the facts of a node and yields a finding for each thing that is
wrong. `CHECKS` at the end gives each its id, and docs/diagnose/ has a page for each id.

The facts come from diagnose/host/facts.py, and may be those of another machine (`--facts FILE`), so
no check inspects the machine itself. Indexing with a fact that could not be read raises
NotKnownError, and the check is then reported as unknown.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime, timezone
from typing import Any

from nodeagent.core import paths
from nodeagent.core.durations import DAY_S
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.agent.step_findings import MAX_CAUSE_LENGTH, find_step, step_findings
from nodeagent.diagnose.common_facts import CLOCK, UNITS
from nodeagent.diagnose.host.disk_checks import (
    check_image_disk,
    check_inodes,
    check_read_only,
    check_space,
    format_size,
)
from nodeagent.diagnose.host.facts import (
    KERNEL,
    KERNEL_SETTINGS,
    MEMORY,
    TIME_BOUNDS,
    Memory,
    OomKill,
)
from nodeagent.diagnose.host.identity_checks import (
    check_hostname,
    check_machine_id,
)
from nodeagent.diagnose.network.facts import LISTENERS
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    failure,
    post_startup_check,
    warning,
)

# The checks that fail on a machine that cannot communicate with the rest of its cluster.
BROKEN_WITHOUT_CLUSTER = ("consul.*", "swarm.*", "eng.port", "eng.clusterstore", "ag.status")
MAX_SKEW_S = 60.0
FATAL_SKEW_S = 3600.0  # Swarm's certificates are valid an hour before they are made
MAX_UNSYNCED_S = 900.0  # how long after boot a time service may take to reach its servers
RECENT_OOM_KILL_S = 3600.0  # how long an OOM kill stays a warning after everything has recovered
TIME_UNITS = (  # each with its length in s
    ("days", DAY_S),
    ("hours", 3600),
    ("minutes", 60),
)

SYNC_CLOCK = ("timedatectl set-ntp true; systemctl restart systemd-timesyncd",)
# With a wrong clock, certificates are not valid yet, or no longer.
BROKEN_BY_WRONG_CLOCK = (*BROKEN_WITHOUT_CLUSTER, "host.clock.sync")


def _is_active(units: Mapping[str, Any], name: str) -> bool:
    """Whether a unit is active, according to the fact `units`."""
    properties = units.get(name, {})
    return bool(properties.get("ActiveState") == "active")


def _check_memory(facts: Facts) -> Iterator[Finding]:
    """Report the latest OOM kill that still matters, or else memory that is nearly used up.

    Earlier kills are left out: they have the same cause.
    """
    memory = facts[MEMORY]
    now = facts[CLOCK]["now"]
    for kill in reversed(memory["killed"]):
        finding = _oom_kill_finding(facts, kill, now)
        if finding is not None:
            yield finding
            return
    total_kib = memory["total_kib"]
    if total_kib and memory["available_kib"] < total_kib / 33:
        yield warning(
            cause=f"memory is nearly used up: {_describe_free_memory(memory)}",
            evidence=("/proc/meminfo: MemAvailable",),
            look=("systemd-cgtop -m -n1",),
        )


def _oom_kill_finding(facts: Facts, kill: OomKill, now: float) -> Finding | None:
    """Return the finding for an OOM kill; None if it no longer matters.

    A unit that is still down is a failure. One that is back, or a program of no unit, is a warning
    for an hour.
    """
    unit = kill["unit"]
    properties = facts[UNITS].get(unit)
    if properties is None and not kill["is_machine"]:
        return None  # a container that wanted more than its limit
    is_down = properties is not None and properties.get("ActiveState") != "active"
    if not is_down and now - kill["at"] > RECENT_OOM_KILL_S:
        return None
    killed_at = datetime.fromtimestamp(kill["at"], timezone.utc)
    time = killed_at.strftime("%d %b %H:%M UTC")
    program = kill["program"]
    if unit:
        program = f"{program} ({unit})"
    shortage = (
        "the machine ran out of memory" if kill["is_machine"] else "a memory limit was reached"
    )
    finding = warning(
        cause=f"{shortage}: the kernel killed {program} on {time}",
        evidence=("journalctl -k -g 'Killed process'", _describe_free_memory(facts[MEMORY])),
        look=("systemd-cgtop -m -n1",),
    )
    if not is_down:
        return finding
    return replace(
        finding,
        severity="fail",
        fix=(f"systemctl start {unit}",),
        explains=("unit.*", *BROKEN_WITHOUT_CLUSTER, "eng.*"),
    )


def _describe_free_memory(memory: Memory) -> str:
    available = format_size(1024 * memory["available_kib"])
    total = format_size(1024 * memory["total_kib"])
    return f"{available} of {total} are available"


def _check_clock_skew(facts: Facts) -> Iterator[Finding]:
    """Find a wrong clock, with which certificates are not valid and Consul and the Swarm fail.

    The metadata service's clock is the best reference. Without it, past events give a lower bound:
    a certificate was issued, and a file was written, in the past. That shows only a clock that is
    behind. Modification times can be wrong too, so they do not count against a synchronised clock.
    """
    clock = facts[CLOCK]
    bounds = facts[TIME_BOUNDS]
    now = clock["now"]
    lead_s = bounds["their_lead_s"]
    early = [cert for cert in bounds["certificates"] if cert["not_before"] > now]
    if lead_s is not None and abs(lead_s) > MAX_SKEW_S:
        direction = "behind" if lead_s > 0 else "ahead of"
        is_fatal = abs(lead_s) > FATAL_SKEW_S or bool(early)
        yield Finding(
            cause=f"the clock is {_format_duration(lead_s)} {direction} "
            "that of the cloud's metadata service",
            evidence=(
                f"date -u: {_format_utc(now)}",
                f"http://169.254.169.254/: {_format_utc(now + lead_s)}",
            ),
            fix=SYNC_CLOCK,
            severity="fail" if is_fatal else "warn",
            explains=BROKEN_BY_WRONG_CLOCK if is_fatal else (),
        )
    elif early:
        latest = max(early, key=lambda certificate: certificate["not_before"])
        valid_from = _format_utc(latest["not_before"])
        is_clock_wrong = not clock["is_synced"] and len(early) > 1
        yield failure(
            cause=f"{latest['path']} is not valid before {valid_from}, "
            f"and it is {_format_utc(now)} here",
            evidence=(
                f"openssl x509 -noout -dates -in {latest['path']}",
                f"date -u: {_format_utc(now)}",
            ),
            fix=SYNC_CLOCK,
            confidence="proved" if is_clock_wrong else "likely",
            explains=BROKEN_BY_WRONG_CLOCK,
        )
    elif bounds["newest"] and not clock["is_synced"]:
        written_at, path = bounds["newest"]
        if written_at - now > MAX_SKEW_S:
            behind = _format_duration(written_at - now)
            yield failure(
                cause=f"the clock is at least {behind} behind: "
                f"{path} is from {_format_utc(written_at)}",
                evidence=(f"stat {path}", f"date -u: {_format_utc(now)}"),
                fix=SYNC_CLOCK,
                confidence="likely",
                explains=BROKEN_BY_WRONG_CLOCK,
            )


def _format_utc(at: float) -> str:
    return datetime.fromtimestamp(at, timezone.utc).strftime("%Y-%m-%d %H:%M:%S")


def _format_duration(seconds: float) -> str:
    """Return a duration, without its sign, in the largest unit of which it has at least two."""
    length_s = abs(seconds)
    for unit, unit_s in TIME_UNITS:
        if length_s >= 2 * unit_s:
            return f"{length_s / unit_s:.0f} {unit}"
    return f"{length_s:.0f} s"


def _check_clock_sync(facts: Facts) -> Iterator[Finding]:
    """Find a clock that nothing corrects. It may be right today, but drifts by seconds a day.

    A container has its host's clock and is not checked. The kernel's flag alone is not enough,
    because some time services, such as chrony, need not set it. Those are recognised by their unit
    or by port 123.
    """
    clock = facts[CLOCK]
    units = facts[UNITS]
    if facts[KERNEL]["is_container"] or clock["is_synced"] is not False:
        return
    has_ntp_port = any(port["port"] == 123 for port in facts[LISTENERS])
    if has_ntp_port or _is_active(units, "chrony.service"):
        return
    if clock["uptime_s"] < MAX_UNSYNCED_S:
        return
    if _is_active(units, "systemd-timesyncd.service"):
        reason = "systemd-timesyncd reaches no time server"
        fix = "timedatectl timesync-status"
    else:
        reason = "no time service runs"
        fix = "timedatectl set-ntp true"
    yield warning(
        cause=f"the clock is not synchronised: {reason}",
        evidence=("adjtimex(2): STA_UNSYNC",),
        fix=(fix,),
    )


def _check_kernel_modules(facts: Facts) -> Iterator[Finding]:
    """Find kernel modules that containers and overlay networks need, and that cannot be loaded.

    A module that is not loaded yet is fine, because the Engine loads it. Containers, which have
    their host's modules, and kernels that have everything built in are not checked.
    """
    kernel = facts[KERNEL]
    if kernel["is_container"] or not kernel["is_modular"]:
        return
    release = kernel["release"]
    states = kernel["modules"]
    # Docker works without br_netfilter; overlay networks need the others.
    needed = [name for name in states if name != "br_netfilter"]
    missing = [name for name in needed if states[name] == "missing"]
    not_loaded = [name for name in states if states[name] in ("there", "missing")]
    refused = [name for name in kernel["refused"] if name in not_loaded]
    explains = ("unit.docker", "unit.systemengine", "eng.*", "swarm.*")
    if not kernel["has_modules"]:
        yield Finding(
            cause=f"/lib/modules/{release} is gone: the kernel was upgraded without a reboot",
            evidence=(f"uname -r: {release}", f"not loaded: {', '.join(missing) or 'none'}"),
            fix=("systemctl reboot",),
            severity="fail" if missing else "warn",
            explains=explains if missing else (),
        )
    elif refused:
        path, line = kernel["refused"][refused[0]]
        begins = line.partition("/")[0]  # a slash would end sed's pattern
        comment_out = shlex.quote(rf"s/^\s*{begins}/# &/")
        yield failure(
            cause=f"the kernel module {refused[0]} may not be loaded: {path} has `{line}`",
            evidence=(f"/proc/modules: no {refused[0]}",),
            fix=(f"sed -i {comment_out} {shlex.quote(path)}", f"modprobe {refused[0]}"),
            explains=explains,
        )
    elif missing:
        yield failure(
            cause=f"kernel {release} has no module {missing[0]}, which containers need",
            evidence=(f"/lib/modules/{release}/modules.dep: no {', '.join(missing)}",),
            fix=(f"apt-get install linux-modules-extra-{release}", f"modprobe {missing[0]}"),
            explains=explains,
        )


_ACCOUNTING_OFF = ("memory-accounting-off", "swap-accounting-off")


def _check_cgroups(facts: Facts) -> Iterator[Finding]:
    """Find missing cgroups, and memory limits that have no effect because accounting is off.

    The step `kernel` turns accounting on where it can, and says why where it cannot. Two cases are
    only notes: a memory limit works without swap accounting, and a container cannot change its
    host's kernel.
    """
    kernel = facts[KERNEL]
    step = find_step(facts, "kernel")
    if not kernel["cgroups"]:
        yield failure(
            cause="no cgroups are mounted: no container can run",
            evidence=("/proc/mounts: neither cgroup nor cgroup2",),
            fix=("mount -t cgroup2 none /sys/fs/cgroup",),
            explains=("unit.*", "eng.*", "consul.*", "swarm.*"),
        )
    elif step.get("state") == "done" and step.get("code") in _ACCOUNTING_OFF:
        is_harmless = step["code"] == "swap-accounting-off" or kernel["is_container"]
        yield Finding(
            cause=shorten(step["sentence"], MAX_CAUSE_LENGTH),
            evidence=("nodeagent plan: kernel",),
            severity="info" if is_harmless else "warn",
        )
    else:
        yield from step_findings(facts, "kernel")


def _check_sysctls(facts: Facts) -> Iterator[Finding]:
    """Find forwarding and filtering that somebody turned off."""
    settings = facts[KERNEL_SETTINGS]
    # The Engine turns these on when it starts. While it is down nothing needs them.
    if not _is_active(facts[UNITS], paths.ENGINE_UNIT):
        return
    if settings.get("ip_forward") == 0:
        yield failure(
            cause="net.ipv4.ip_forward is 0: no container reaches anything beyond this machine",
            evidence=("/proc/sys/net/ipv4/ip_forward: 0",),
            fix=("sysctl -w net.ipv4.ip_forward=1",),
            look=("grep -rs ip_forward /etc/sysctl.*",),
            explains=("eng.*",),
        )
    elif settings.get("bridge_iptables") == 0:
        yield warning(
            cause="net.bridge.bridge-nf-call-iptables is 0: containers of one bridge go unfiltered",
            evidence=("/proc/sys/net/bridge/bridge-nf-call-iptables: 0",),
            fix=("sysctl -w net.bridge.bridge-nf-call-iptables=1",),
        )


CHECKS = (
    Check("host.disk.readonly", "host", "disks can be written to", check_read_only),
    Check("host.disk.mounted", "host", "the disk with images is mounted", check_image_disk),
    Check("host.disk.space", "host", "disks have space left", check_space),
    Check("host.disk.inodes", "host", "disks can hold more files", check_inodes),
    Check("host.mem.oom", "host", "no process was killed for lack of memory", _check_memory),
    post_startup_check("host.clock.skew", "host", "the clock is right", _check_clock_skew),
    post_startup_check("host.clock.sync", "host", "the clock is synchronised", _check_clock_sync),
    Check("host.identity.machineid", "host", "the disk is this machine's own", check_machine_id),
    Check("host.identity.hostname", "host", "the host name is the node's", check_hostname),
    Check(
        "host.kernel.modules", "host", "the kernel's modules can be loaded", _check_kernel_modules
    ),
    Check("host.cgroup", "host", "the kernel accounts for memory", _check_cgroups),
    post_startup_check("host.sysctl", "host", "the kernel forwards for containers", _check_sysctls),
)
