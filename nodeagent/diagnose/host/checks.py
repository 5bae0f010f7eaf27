"""Checks the machine itself: disks, memory, clock, identity, kernel.

Each check is a generator: it gets the facts of a node and yields a finding for each thing that is
wrong. `CHECKS` at the end gives each its id, and docs/diagnose/ has a page for each id.

The facts come from diagnose/host/facts.py, and may be those of another machine (`--facts FILE`), so
no check inspects the machine itself. Indexing with a fact that could not be read raises
NotKnownError, and the check is then reported as unknown.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime, timezone
from typing import Any

from nodeagent.agent.steps.node.identity import IdentityRecord
from nodeagent.core import paths
from nodeagent.core.durations import DAY_S
from nodeagent.core.short_text import shorten
from nodeagent.core.sizes import GIB
from nodeagent.diagnose.agent.step_findings import MAX_CAUSE_LENGTH, find_step, step_findings
from nodeagent.diagnose.common_facts import CLOCK, HOST_NAME, UNITS
from nodeagent.diagnose.engine.helpers import running_info
from nodeagent.diagnose.host.facts import (
    DELETED_FILES,
    DISKS,
    KERNEL,
    KERNEL_SETTINGS,
    MACHINE_NAMES,
    MEMORY,
    TIME_BOUNDS,
    DeletedFile,
    FileSystem,
    Memory,
    OomKill,
)
from nodeagent.diagnose.network.facts import INTERFACES, LISTENERS, PEERS
from nodeagent.diagnose.units.facts import IDENTITY
from nodeagent.machine.model import short_hostname
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    Severity,
    failure,
    post_startup_check,
    warning,
)
from nodeagent.spec.daemon_json_schema import GRAPH_DRIVERS
from nodeagent.spec.value_types import NODE_NAME_PATTERN

# The checks that fail because a daemon cannot write. Not eng.cfg.*: a wrong file is wrong on any
# disk.
BROKEN_WITHOUT_DISK = (
    *("unit.*", "consul.*", "swarm.*", "ag.status", "ag.silent", "use.disks"),
    *("eng.socket", "eng.dataroot", "eng.storage", "eng.containers", "eng.containerd"),
)
# The checks that fail on a machine that cannot communicate with the rest of its cluster.
BROKEN_WITHOUT_CLUSTER = ("consul.*", "swarm.*", "eng.port", "eng.clusterstore", "ag.status")
MAX_SKEW_S = 60.0
FATAL_SKEW_S = 3600.0  # Swarm's certificates are valid an hour before they are made
MAX_UNSYNCED_S = 900.0  # how long after boot a time service may take to reach its servers
RECENT_OOM_KILL_S = 3600.0  # how long an OOM kill stays a warning after everything has recovered
VACUUM_JOURNAL = "journalctl --vacuum-size=200M"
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


def _file_systems(facts: Facts) -> Iterator[tuple[str, FileSystem]]:
    """Yield each file system once, with the first of our directories that is on it.

    The facts are collected per directory. Two directories count as one file system if they agree in
    size, and roughly in free space, which changes between two measurements.
    """
    known = set()
    for directory, space in facts[DISKS]["places"].items():
        fingerprint = (
            space["size_bytes"],
            space["files"],
            space["is_read_only"],
            space["free_bytes"] // (128 << 20),
            space["free_files"] // 1024,
        )
        if fingerprint not in known:
            known.add(fingerprint)
            yield directory, space


def _check_read_only(facts: Facts) -> Iterator[Finding]:
    """Find read-only file systems. The kernel remounts one so after a disk error, and runs on."""
    for directory, space in _file_systems(facts):
        if space["is_read_only"]:
            yield failure(
                cause=f"{directory} is mounted read-only: nothing can be written there",
                evidence=(f"statvfs {directory}: ST_RDONLY",),
                fix=(f"mount -o remount,rw {directory}",),
                look=("dmesg | grep -i -E 'error|remount'",),
                explains=BROKEN_WITHOUT_DISK,
            )


def _check_space(facts: Facts) -> Iterator[Finding]:
    """Find disks that are full, or will be soon.

    Full means less than 5 % and less than 512 MiB free; the second limit is the lower one for disks
    from 10 GiB. Likewise, nearly full means less than 10 % and less than 10 GiB.
    """
    for directory, space in _file_systems(facts):
        size = space["size_bytes"]
        free = space["free_bytes"]
        is_full = free < min(size / 20, GIB / 2)
        is_nearly_full = free < min(size / 10, 10 * GIB)
        if space["is_read_only"] or not (is_full or is_nearly_full):
            continue
        severity: Severity = "fail" if is_full else "warn"
        explains = BROKEN_WITHOUT_DISK if is_full else ()
        state = "is full" if is_full else "is nearly full"
        evidence = f"df {directory}: {100 * free / size:.1f} % free"
        deleted = _big_deleted_file(facts, size)
        if deleted is not None:
            show_holder = f"ps -fp {int(deleted['pid'])}  # the space is free when it ends"
            holder = f"{deleted['program']} (pid {deleted['pid']})"
            held = f"{holder} holds a deleted file of {format_size(deleted['size_bytes'])} open"
            yield Finding(
                cause=f"the disk of {directory} {state}: {held}",
                evidence=(f"{deleted['descriptor']}: {deleted['path']} (deleted)", evidence),
                fix=(_truncate_command(deleted),) if deleted["is_log"] else (),
                look=() if deleted["is_log"] else (show_holder,),
                severity=severity,
                explains=explains,
            )
            continue
        biggest_logs = facts[DISKS]["biggest"]
        logs = [f"{path}: {format_size(size_bytes)}" for path, size_bytes in biggest_logs]
        yield Finding(
            cause=f"the disk of {directory} {state}: "
            f"{format_size(free)} of {format_size(size)} are free",
            evidence=(evidence, *logs),
            fix=(VACUUM_JOURNAL, "docker image prune"),
            look=(f"du -xh -d2 {directory} | sort -h | tail",),
            severity=severity,
            explains=explains,
        )


def _big_deleted_file(facts: Facts, disk_bytes: int) -> DeletedFile | None:
    """Return the biggest deleted file on the disk of this size, if it alone keeps the disk full."""
    min_bytes = min(disk_bytes / 20, GIB / 2)
    files = [file for file in facts.known(DELETED_FILES) or () if file["disk_bytes"] == disk_bytes]
    big_files = [file for file in files if file["size_bytes"] >= min_bytes]
    return max(big_files, key=lambda file: (file["size_bytes"], file["is_log"]), default=None)


def _truncate_command(file: DeletedFile) -> str:
    """Return the command that truncates a deleted log. Another kind of file may still be needed."""
    # By the time this is typed, the descriptor may be another file's.
    same_file = f"{shlex.quote(file['descriptor'])} -maxdepth 0 -links 0 -inum {int(file['inode'])}"
    return f"find -L {same_file} -exec truncate -s 0 {{}} +"


def _check_image_disk(facts: Facts) -> Iterator[Finding]:
    """Find that the disk with containerd's images is not mounted (the default since Engine 29).

    The step `identity` reports the same for the rest of a node's data.
    """
    driver = running_info(facts).get("driver")
    if not driver or driver in GRAPH_DRIVERS:
        return
    restart = "systemctl restart containerd.service docker.service"
    for mount in facts[DISKS].get("not_mounted", ()):
        mount_point = mount["place"]
        yield failure(
            cause="the disk with images and containers is not mounted: "
            f"{mount['disk']} at {mount_point}",
            evidence=(f"systemctl status {mount_point}",),
            fix=(f"systemctl start {shlex.quote(mount_point)} && {restart}",),
            explains=("ag.status", "eng.*", "swarm.containers"),
        )


def _check_inodes(facts: Facts) -> Iterator[Finding]:
    """Find disks that have space left and no inodes: the error is the same, ENOSPC."""
    for directory, space in _file_systems(facts):
        if not space["files"]:
            continue  # it has no limit, as Btrfs
        free_share = space["free_files"] / space["files"]
        if free_share >= 0.05:
            continue
        is_full = free_share < 0.01
        left = f"{space['free_files']} of {space['files']} are left"
        percent = f"{100 * free_share:.1f} % free"
        yield Finding(
            cause=f"the disk of {directory} can hold no more files: {left}",
            evidence=(f"df -i {directory}: {percent}, and space is not the problem",),
            fix=("docker image prune",),
            look=(f"du -x --inodes -d3 {directory} | sort -n | tail",),
            severity="fail" if is_full else "warn",
            explains=BROKEN_WITHOUT_DISK if is_full else (),
        )


def format_size(count: float) -> str:
    """Return a number of bytes as `5.0 GiB` or `100 MiB`."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} {unit}"
        count /= 1024
    return f"{count:.1f} GiB"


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


def is_copied_disk(facts: Facts, instance: str) -> bool:
    """Whether the step `identity` takes this disk for a copy of another machine's.

    `instance` is the provider's id of this machine. One that differs from the record does not prove
    a copy, because Proxmox and LXD assign a new one when they rename a machine. Other facts may be
    missing; a disk then counts as a copy unless it is shown to be this machine's own.
    """
    recorded = _identity_record(facts[IDENTITY])
    cards = facts.known(INTERFACES)
    kernel = facts.known(KERNEL)
    peers = facts.known(PEERS)
    this_machine = replace(
        _identity_record(facts.known(MACHINE_NAMES) or {}),
        instance=instance,
        hostname=short_hostname(facts.known(HOST_NAME) or ""),
        address=cards["address"] if cards else "",
    )
    is_container = kernel is not None and kernel["is_container"]
    answers = peers["asked"].get(recorded.address, {}) if peers else {}  # by port
    is_original_alive = answers.get(str(paths.CONSUL_GOSSIP_PORT)) == "connected"
    return not recorded.is_same_machine(
        this_machine, in_container=is_container, is_original_alive=is_original_alive
    )


def _identity_record(values: Mapping[str, Any]) -> IdentityRecord:
    """Return an identity record with only the fields that distinguish machines."""
    return IdentityRecord(
        cluster="",
        machine_id=str(values.get("machine_id", "")),
        address=str(values.get("address", "")),
        instance=str(values.get("instance", "")),
        product=str(values.get("product", "")),
        hostname=str(values.get("hostname", "")),
    )


def _check_machine_id(facts: Facts) -> Iterator[Finding]:
    """Find a machine without a machine-id, a copied disk, and an id that somebody regenerated.

    The last is only a warning, because the provider's instance id shows that it is the same
    machine. A copy that has its original's machine-id and product UUID is found by the check
    ci.instance.
    """
    current = facts[MACHINE_NAMES]
    recorded = _identity_record(facts[IDENTITY])
    machine_id = current["machine_id"]
    if machine_id in ("", "uninitialized"):
        yield failure(
            cause=f"{paths.MACHINE_ID} is empty: this machine has no identity",
            evidence=(f"{paths.MACHINE_ID}: {machine_id or 'empty'}",),
            fix=("systemd-machine-id-setup", "systemctl reboot"),
            explains=("ag.*", "unit.agent"),
        )
        return
    if not re.fullmatch("[0-9a-fA-F]{32}", machine_id):
        yield warning(
            cause=f"{paths.MACHINE_ID} holds no id, which has 32 hexadecimal digits",
            evidence=(f"{paths.MACHINE_ID}: {machine_id[:40]}",),
            fix=("systemd-machine-id-setup", f"systemctl restart {paths.AGENT_UNIT}"),
        )
        return
    has_new_id = machine_id != recorded.machine_id
    is_product_known = current["product"] != "" and recorded.product != ""
    has_new_product = is_product_known and current["product"] != recorded.product
    if not recorded.machine_id or not (has_new_id or has_new_product):
        return
    evidence = (
        f"{paths.MACHINE_ID}: {machine_id}",
        f"{paths.IDENTITY}: {recorded.machine_id}",
    )
    restart = f"systemctl restart {paths.IDENTITY_UNIT} {paths.AGENT_UNIT}"
    if is_copied_disk(facts, current["instance"]):
        former = f"its product was {recorded.product}"
        if has_new_id:
            former = f"its machine-id was {recorded.machine_id}"
        yield failure(
            cause=f"this disk came from another machine: {former}",
            evidence=evidence,
            fix=(restart,),
            explains=("consul.nodeid", "consul.nodename", "swarm.*", "ag.*"),
        )
    elif has_new_id:
        yield warning(
            cause=f"{paths.MACHINE_ID} was changed: this node was created as {recorded.machine_id}",
            evidence=evidence,
            fix=(restart,),
        )


def _check_hostname(facts: Facts) -> Iterator[Finding]:
    """Compare the host name with the node's name in the cluster and with that of the next boot.

    Consul and the Swarm know the node by the name with which it joined.
    """
    hostname = facts[HOST_NAME]
    node_name = str(facts[IDENTITY].get("hostname", ""))
    name = short_hostname(hostname)
    next_name = short_hostname(facts[MACHINE_NAMES]["hostname"])
    if not re.fullmatch(NODE_NAME_PATTERN, name) or name == "localhost":
        yield failure(
            cause=f"the host name {hostname!r} cannot name a node in a cluster",
            evidence=(f"hostname: {hostname}",),
            fix=(f"hostnamectl set-hostname {shlex.quote(node_name) if node_name else 'NAME'}",),
            explains=("ag.*", "consul.nodename"),
        )
    elif node_name and name != node_name:
        yield failure(
            cause=f"the host name was changed: it is {name}, and {node_name} in the cluster",
            evidence=(f"hostname: {hostname}", f"{paths.IDENTITY}: {node_name}"),
            fix=(f"hostnamectl set-hostname {shlex.quote(node_name)}",),
            explains=("ag.*", "consul.config", "consul.nodename"),
        )
    elif next_name not in ("", "localhost", name):
        yield warning(
            cause=f"the host name is {name} now, and {next_name} in /etc/hostname for the "
            "next boot",
            evidence=(f"/etc/hostname: {next_name}",),
            fix=(f"hostnamectl set-hostname {shlex.quote(name)}",),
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
    Check("host.disk.readonly", "host", "disks can be written to", _check_read_only),
    Check("host.disk.mounted", "host", "the disk with images is mounted", _check_image_disk),
    Check("host.disk.space", "host", "disks have space left", _check_space),
    Check("host.disk.inodes", "host", "disks can hold more files", _check_inodes),
    Check("host.mem.oom", "host", "no process was killed for lack of memory", _check_memory),
    post_startup_check("host.clock.skew", "host", "the clock is right", _check_clock_skew),
    post_startup_check("host.clock.sync", "host", "the clock is synchronised", _check_clock_sync),
    Check("host.identity.machineid", "host", "the disk is this machine's own", _check_machine_id),
    Check("host.identity.hostname", "host", "the host name is the node's", _check_hostname),
    Check(
        "host.kernel.modules", "host", "the kernel's modules can be loaded", _check_kernel_modules
    ),
    Check("host.cgroup", "host", "the kernel accounts for memory", _check_cgroups),
    post_startup_check("host.sysctl", "host", "the kernel forwards for containers", _check_sysctls),
)
