"""Checks of the machine itself: disks, memory, clock, identity, kernel.

Each check is a generator: it gets the facts of a node and yields a finding for each thing that is
wrong, or none. `CHECKS` at the end gives every one its id; docs/diagnose/ has a page for each id.

Facts come from diagnose/facts/host.py, and may be those of another machine (`--facts FILE`), so no
check looks at the machine itself. To ask for a fact that could not be read raises NotKnownError,
and the check is then reported as unknown.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime, timezone
from functools import partial
from typing import Any

from nodeagent import paths
from nodeagent.diagnose.checks.engine_common import running_info
from nodeagent.diagnose.facts.host import (
    DELETED,
    DISKS,
    KERNEL,
    MACHINE,
    MEMORY,
    SETTINGS,
    TIME_BOUNDS,
    DeletedFile,
    FileSystem,
    Kill,
    Memory,
)
from nodeagent.diagnose.facts.network import CARDS, LISTENERS, PEERS
from nodeagent.diagnose.findings import Check, Facts, Finding, note, settling, warning
from nodeagent.diagnose.step_findings import MAX_CAUSE, find_step, step_findings
from nodeagent.machine.model import short_name
from nodeagent.spec.daemon_json_schema import GRAPH_DRIVERS
from nodeagent.steps.node.identity import NODE_NAME, Record

GIB = 1 << 30
# The checks that fail because a daemon cannot write. Not eng.cfg.*: a wrong file is wrong on any
# disk.
WRITERS = (
    *("unit.*", "consul.*", "swarm.*", "ag.status", "ag.silent", "use.disks"),
    *("eng.socket", "eng.dataroot", "eng.storage", "eng.containers", "eng.containerd"),
)
# The checks that fail on a machine that the rest of its cluster does not understand.
CLUSTER = ("consul.*", "swarm.*", "eng.port", "eng.clusterstore", "ag.status")
SKEW_S = 60.0
MUCH_SKEW_S = 3600.0  # Swarm's certificates are valid an hour before they are made
UNSYNCED_S = 900.0  # for as long a time service may look for its servers
RECENT_S = 3600.0  # for as long a kill is worth a warning after which all went on
VACUUM = "journalctl --vacuum-size=200M"
TIME_UNITS = (  # each with its length in s
    ("days", 86400),
    ("hours", 3600),
    ("minutes", 60),
)

unwritable = partial(Finding, explains=WRITERS)
# With a wrong clock certificates are not valid yet, or not any more.
wrong_time = partial(
    Finding,
    fix=("timedatectl set-ntp true; systemctl restart systemd-timesyncd", "timedatectl"),
    explains=(*CLUSTER, "host.clock.sync"),
)


def _is_active(units: Mapping[str, Any], name: str) -> bool:
    """Whether a unit runs, by the facts `units`."""
    properties = units.get(name, {})
    return bool(properties.get("ActiveState") == "active")


def _file_systems(facts: Facts) -> Iterator[tuple[str, FileSystem]]:
    """Yield each file system once, with the first of our directories that is on it.

    Facts are taken by directory. Two that agree in size and, roughly, in what is free are on one
    file system: what is free changes from one look to the next.
    """
    known = set()
    for directory, space in facts[DISKS]["places"].items():
        likeness = (
            space["size_bytes"],
            space["files"],
            space["is_read_only"],
            space["free_bytes"] // (128 << 20),
            space["free_files"] // 1024,
        )
        if likeness not in known:
            known.add(likeness)
            yield directory, space


def _readonly(facts: Facts) -> Iterator[Finding]:
    """A kernel makes a file system read-only after an error of its disk, and the rest runs on."""
    for directory, space in _file_systems(facts):
        if space["is_read_only"]:
            yield unwritable(
                cause=f"{directory} is mounted read-only: nothing can be written there",
                evidence=(f"statvfs {directory}: ST_RDONLY",),
                fix=("dmesg | grep -i -E 'error|remount'", f"mount -o remount,rw {directory}"),
            )


def _space(facts: Facts) -> Iterator[Finding]:
    """Find disks that are full, or will be soon.

    Full means less than 5 % free and less than 512 MiB: the second holds for disks from 10 GiB. In
    the same way nearly full means less than 10 % and less than 10 GiB.
    """
    for directory, space in _file_systems(facts):
        size = space["size_bytes"]
        free = space["free_bytes"]
        is_full = free < min(size / 20, GIB / 2)
        is_nearly_full = free < min(size / 10, 10 * GIB)
        if space["is_read_only"] or not (is_full or is_nearly_full):
            continue
        report = unwritable if is_full else warning
        state = "is full" if is_full else "is nearly full"
        evidence = f"df {directory}: {100 * free / size:.1f} % free"
        deleted = _deleted_file(facts, size)
        if deleted is not None:
            holder = f"{deleted['program']} (pid {deleted['pid']})"
            held = f"{holder} holds a deleted file of {_size(deleted['size_bytes'])} open"
            yield report(
                cause=f"the disk of {directory} {state}: {held}",
                evidence=(f"{deleted['descriptor']}: {deleted['path']} (deleted)", evidence),
                fix=(_release(deleted),),
            )
            continue
        biggest_logs = facts[DISKS]["biggest"]
        logs = [f"{path}: {_size(size_bytes)}" for path, size_bytes in biggest_logs]
        yield report(
            cause=f"the disk of {directory} {state}: {_size(free)} of {_size(size)} are free",
            evidence=(evidence, *logs),
            fix=(f"du -xh -d2 {directory} | sort -h | tail", VACUUM, "docker image prune"),
        )


def _deleted_file(facts: Facts, disk_bytes: int) -> DeletedFile | None:
    """Return the biggest deleted file on the disk of this size, if it alone keeps the disk full."""
    much_bytes = min(disk_bytes / 20, GIB / 2)
    files = [file for file in facts.known(DELETED) or () if file["disk_bytes"] == disk_bytes]
    big_files = [file for file in files if file["size_bytes"] >= much_bytes]
    return max(big_files, key=lambda file: (file["size_bytes"], file["is_log"]), default=None)


def _release(file: DeletedFile) -> str:
    """Return the command that frees a deleted log; another file's process may still need it."""
    if not file["is_log"]:
        return f"ps -fp {int(file['pid'])}  # the space is free when this process ends"
    # By the time this is typed, the descriptor may be another file's.
    same_file = f"{shlex.quote(file['descriptor'])} -maxdepth 0 -links 0 -inum {int(file['inode'])}"
    return f"find -L {same_file} -exec truncate -s 0 {{}} +"


def _mounted(facts: Facts) -> Iterator[Finding]:
    """Find an Engine whose images are on a disk that is away: since Engine 29 containerd has them.

    Of the rest of a node's data the step `identity` says it.
    """
    driver = running_info(facts).get("driver")
    if not driver or driver in GRAPH_DRIVERS:
        return
    restart = "systemctl restart containerd.service docker.service"
    for mount in facts[DISKS].get("not_mounted", ()):
        place = mount["place"]
        yield Finding(
            cause=f"the disk with images and containers is not mounted: {mount['disk']} at {place}",
            evidence=(f"systemctl status {place}",),
            fix=(f"systemctl start {shlex.quote(place)} && {restart}",),
            explains=("ag.status", "eng.*", "swarm.containers"),
        )


def _inodes(facts: Facts) -> Iterator[Finding]:
    """Find disks that have space left and no inodes: the error is the same, ENOSPC."""
    for directory, space in _file_systems(facts):
        if not space["files"]:
            continue  # it has no limit, as Btrfs
        free_share = space["free_files"] / space["files"]
        if free_share >= 0.05:
            continue
        report = unwritable if free_share < 0.01 else warning
        left = f"{space['free_files']} of {space['files']} are left"
        percent = f"{100 * free_share:.1f} % free"
        yield report(
            cause=f"the disk of {directory} can hold no more files: {left}",
            evidence=(f"df -i {directory}: {percent}, and space is not the problem",),
            fix=(f"du -x --inodes -d3 {directory} | sort -n | tail", "docker image prune"),
        )


def _size(count: float) -> str:
    """Return a number of bytes as `5.0 GiB` or `100 MiB`."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} {unit}"
        count /= 1024
    return f"{count:.1f} GiB"


def _oom(facts: Facts) -> Iterator[Finding]:
    """Report the latest kill that still matters; without one, memory that is nearly used up.

    Earlier kills are left out: they have the same cause.
    """
    memory = facts[MEMORY]
    now = facts["clock"]["now"]
    for kill in reversed(memory["killed"]):
        finding = _out_of_memory(facts, kill, now)
        if finding is not None:
            yield finding
            return
    total_kib = memory["total_kib"]
    if total_kib and memory["available_kib"] < total_kib / 33:
        yield warning(
            cause=f"memory is nearly used up: {_free_memory(memory)}",
            evidence=("/proc/meminfo: MemAvailable",),
            fix=("systemd-cgtop -m -n1",),
        )


def _out_of_memory(facts: Facts, kill: Kill, now: float) -> Finding | None:
    """Return what to report of a kill; None if it harms nothing now.

    A unit that is still down is a failure. One that is back, or a program of no unit, is a warning
    for an hour.
    """
    unit = kill["unit"]
    properties = facts["units"].get(unit)
    if properties is None and not kill["is_machine"]:
        return None  # a container that wanted more than its limit
    is_down = properties is not None and properties.get("ActiveState") != "active"
    if not is_down and now - kill["at"] > RECENT_S:
        return None
    killed_at = datetime.fromtimestamp(kill["at"], timezone.utc)
    time = killed_at.strftime("%d %b %H:%M UTC")
    program = kill["program"]
    if unit:
        program = f"{program} ({unit})"
    finding = warning(
        cause=f"the machine ran out of memory: the kernel killed {program} on {time}",
        evidence=("journalctl -k -g 'Killed process'", _free_memory(facts[MEMORY])),
        fix=("systemd-cgtop -m -n1",),
    )
    if not is_down:
        return finding
    return replace(
        finding,
        severity="fail",
        fix=(*finding.fix, f"systemctl start {unit}"),
        explains=("unit.*", *CLUSTER, "eng.*"),
    )


def _free_memory(memory: Memory) -> str:
    available = _size(1024 * memory["available_kib"])
    total = _size(1024 * memory["total_kib"])
    return f"{available} of {total} are available"


def _skew(facts: Facts) -> Iterator[Finding]:
    """Find a wrong clock, with which certificates are not valid and Consul and the Swarm fail.

    The metadata service's clock is the best measure. Without it, what has happened already bounds
    the time from below: a certificate is not valid before it was made, and a file was written in
    the past. That shows only a clock that is behind. Files can be wrong, too, so they say nothing
    against a clock that is kept in step.
    """
    clock = facts["clock"]
    bounds = facts[TIME_BOUNDS]
    now = clock["now"]
    lead_s = bounds["their_lead_s"]
    early = [cert for cert in bounds["certificates"] if cert["not_before"] > now]
    if lead_s is not None and abs(lead_s) > SKEW_S:
        direction = "behind" if lead_s > 0 else "ahead of"
        is_much = abs(lead_s) > MUCH_SKEW_S or bool(early)
        yield wrong_time(
            cause=f"the clock is {_span(lead_s)} {direction} that of the cloud's metadata service",
            evidence=(f"date -u: {_utc(now)}", f"http://169.254.169.254/: {_utc(now + lead_s)}"),
            severity="fail" if is_much else "warn",
            explains=(*CLUSTER, "host.clock.sync") if is_much else (),
        )
    elif early:
        latest = max(early, key=lambda certificate: certificate["not_before"])
        valid_from = _utc(latest["not_before"])
        is_clock_wrong = not clock["is_synced"] and len(early) > 1
        yield wrong_time(
            cause=f"{latest['path']} is not valid before {valid_from}, and it is {_utc(now)} here",
            evidence=(f"openssl x509 -noout -dates -in {latest['path']}", f"date -u: {_utc(now)}"),
            confidence="proved" if is_clock_wrong else "likely",
        )
    elif bounds["newest"] and not clock["is_synced"]:
        written_at, path = bounds["newest"]
        if written_at - now > SKEW_S:
            behind = _span(written_at - now)
            yield wrong_time(
                cause=f"the clock is at least {behind} behind: {path} is from {_utc(written_at)}",
                evidence=(f"stat {path}", f"date -u: {_utc(now)}"),
                confidence="likely",
            )


def _utc(at: float) -> str:
    return datetime.fromtimestamp(at, timezone.utc).strftime("%Y-%m-%d %H:%M:%S")


def _span(seconds: float) -> str:
    """Return a length of time, without its sign, in the largest unit of which there are two."""
    length_s = abs(seconds)
    for unit, unit_s in TIME_UNITS:
        if length_s >= 2 * unit_s:
            return f"{length_s / unit_s:.0f} {unit}"
    return f"{length_s:.0f} s"


def _sync(facts: Facts) -> Iterator[Finding]:
    """Find a clock that nothing corrects. It may be right today: clocks drift by seconds a day.

    A container has its host's clock and is not judged. The kernel's word alone is not enough: some
    time services, such as chrony, need not tell it. Those are known by their unit or by port 123.
    """
    clock = facts["clock"]
    units = facts["units"]
    if facts[KERNEL]["is_container"] or clock["is_synced"] is not False:
        return
    has_ntp_port = any(port["port"] == 123 for port in facts[LISTENERS])
    if has_ntp_port or _is_active(units, "chrony.service"):
        return
    if clock["uptime_s"] < UNSYNCED_S:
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

    `instance` is the provider's name of this machine. Another one than recorded proves no copy yet:
    Proxmox and LXD give a machine a new one when they rename it. Other facts may be missing: a disk
    that is not shown to be this machine's own is then a copy.
    """
    recorded = _record(facts["identity"])
    cards = facts.known(CARDS)
    kernel = facts.known(KERNEL)
    peers = facts.known(PEERS)
    this_machine = replace(
        _record(facts.known(MACHINE) or {}),
        instance=instance,
        hostname=short_name(str(facts.get("host.name", ""))),
        address=cards["address"] if cards else "",
    )
    is_container = kernel is not None and kernel["is_container"]
    answers = peers["asked"].get(recorded.address, {}) if peers else {}  # by port
    is_original_alive = answers.get(str(paths.CONSUL_GOSSIP_PORT)) == "connected"
    return not recorded.is_of(
        this_machine, in_container=is_container, is_original_alive=is_original_alive
    )


def _record(values: Mapping[str, Any]) -> Record:
    """Return the part of a record by which machines are told apart."""
    return Record(
        cluster="",
        machine_id=str(values.get("machine_id", "")),
        address=str(values.get("address", "")),
        instance=str(values.get("instance", "")),
        product=str(values.get("product", "")),
        hostname=str(values.get("hostname", "")),
    )


def _machine_id(facts: Facts) -> Iterator[Finding]:
    """Find a machine without an id, a copied disk, and an id that somebody made anew.

    The last is a warning: the provider's name shows that it is the same machine. A copy that has
    its original's machine-id and product is found by the check ci.instance.
    """
    current = facts[MACHINE]
    recorded = _record(facts["identity"])
    machine_id = current["machine_id"]
    if machine_id in ("", "uninitialized"):
        yield Finding(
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
        yield Finding(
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


def _hostname(facts: Facts) -> Iterator[Finding]:
    """Compare the host name with the node's name in the cluster and with that of the next boot.

    Consul and the Swarm know the node by the name with which it joined.
    """
    hostname = str(facts["host.name"])
    node_name = str(facts["identity"].get("hostname", ""))
    name = short_name(hostname)
    next_name = short_name(facts[MACHINE]["hostname"])
    if not re.fullmatch(NODE_NAME, name) or name == "localhost":
        yield Finding(
            cause=f"the host name {hostname!r} cannot name a node in a cluster",
            evidence=(f"hostname: {hostname}",),
            fix=(f"hostnamectl set-hostname {shlex.quote(node_name) if node_name else 'NAME'}",),
            explains=("ag.*", "consul.nodename"),
        )
    elif node_name and name != node_name:
        yield Finding(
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


def _modules(facts: Facts) -> Iterator[Finding]:
    """Find kernel modules that containers and overlay networks need and cannot have.

    A module that is not loaded yet is well: the Engine loads it. A container has its host's
    modules, and a kernel may have all built in; neither is judged.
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
        yield Finding(
            cause=f"the kernel module {refused[0]} may not be loaded: {path} has `{line}`",
            evidence=(f"/proc/modules: no {refused[0]}",),
            fix=(f"sed -i {comment_out} {shlex.quote(path)}", f"modprobe {refused[0]}"),
            explains=explains,
        )
    elif missing:
        yield Finding(
            cause=f"kernel {release} has no module {missing[0]}, which containers need",
            evidence=(f"/lib/modules/{release}/modules.dep: no {', '.join(missing)}",),
            fix=(f"apt-get install linux-modules-extra-{release}", f"modprobe {missing[0]}"),
            explains=explains,
        )


_ACCOUNTING_OFF = ("memory-accounting-off", "swap-accounting-off")


def _cgroup(facts: Facts) -> Iterator[Finding]:
    """Find limits of containers that do nothing because the kernel does not count.

    The step `kernel` turns that on where it can, and says why where it cannot. Without swap
    accounting a limit of memory still works, and nothing in a container can change its host's
    kernel: these are for information only.
    """
    kernel = facts[KERNEL]
    step = find_step(facts, "kernel")
    if not kernel["cgroups"]:
        yield Finding(
            cause="no cgroups are mounted: no container can run",
            evidence=("/proc/mounts: neither cgroup nor cgroup2",),
            fix=("mount -t cgroup2 none /sys/fs/cgroup",),
            explains=("unit.*", "eng.*", "consul.*", "swarm.*"),
        )
    elif step.get("state") == "done" and step.get("code") in _ACCOUNTING_OFF:
        is_harmless = step["code"] == "swap-accounting-off" or kernel["is_container"]
        report = note if is_harmless else warning
        yield report(cause=step["sentence"][:MAX_CAUSE], evidence=("nodeagent plan: kernel",))
    else:
        yield from step_findings(facts, "kernel")


# The kernel's tables: the facts of how much is used and of the limit, what is in it, and the
# setting that makes it larger.
KERNEL_TABLES = (
    ("conntrack_count", "conntrack_max", "connections", "net.netfilter.nf_conntrack_max"),
    ("files", "files_max", "open files", "fs.file-max"),
    ("tasks", "threads_max", "threads", "kernel.threads-max"),
)
# Whoever needs a new connection, file or thread may fail.
crowded = partial(Finding, explains=("host.net.peers", "host.dns", "unit.*", "eng.*", *CLUSTER))


def _sysctl(facts: Facts) -> Iterator[Finding]:
    """Find tables of the kernel that are full, and forwarding that somebody turned off.

    A table is a warning from 90 % and a failure from 98 %: then connections, files or threads are
    refused to programs that have nothing to do with each other.
    """
    settings = facts[SETTINGS]
    for used_name, limit_name, content, setting in KERNEL_TABLES:
        used = settings.get(used_name, 0)
        limit = settings.get(limit_name, 0)
        if not limit or used <= 0.9 * limit:
            continue
        report = crowded if used >= 0.98 * limit else warning
        yield report(
            cause=f"the kernel's table of {content} is full: {used} of {limit}",
            evidence=(f"sysctl {setting}: {limit}", f"in use: {used}"),
            fix=(f"sysctl -w {setting}={2 * limit}",),
        )
    # The Engine turns these on when it starts. While it is down nothing needs them.
    if not _is_active(facts["units"], paths.ENGINE_UNIT):
        return
    if settings.get("ip_forward") == 0:
        yield Finding(
            cause="net.ipv4.ip_forward is 0: no container reaches anything beyond this machine",
            evidence=("/proc/sys/net/ipv4/ip_forward: 0",),
            fix=("sysctl -w net.ipv4.ip_forward=1", "grep -rs ip_forward /etc/sysctl.*"),
            explains=("eng.*",),
        )
    elif settings.get("bridge_iptables") == 0:
        yield warning(
            cause="net.bridge.bridge-nf-call-iptables is 0: containers of one bridge go unfiltered",
            evidence=("/proc/sys/net/bridge/bridge-nf-call-iptables: 0",),
            fix=("sysctl -w net.bridge.bridge-nf-call-iptables=1",),
        )


CHECKS = (
    Check("host.disk.readonly", "host", "disks can be written to", _readonly),
    Check("host.disk.mounted", "host", "the disk with images is mounted", _mounted),
    Check("host.disk.space", "host", "disks have space left", _space),
    Check("host.disk.inodes", "host", "disks can hold more files", _inodes),
    Check("host.mem.oom", "host", "no process was killed for lack of memory", _oom),
    settling("host.clock.skew", "host", "the clock is right", _skew),
    settling("host.clock.sync", "host", "the clock is synchronised", _sync),
    Check("host.identity.machineid", "host", "the disk is this machine's own", _machine_id),
    Check("host.identity.hostname", "host", "the host name is the node's", _hostname),
    Check("host.kernel.modules", "host", "the kernel's modules can be loaded", _modules),
    Check("host.cgroup", "host", "the kernel accounts for memory", _cgroup),
    settling("host.sysctl", "host", "the kernel forwards, and its tables have room", _sysctl),
)
