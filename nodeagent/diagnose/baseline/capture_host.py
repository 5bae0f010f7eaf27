"""Captures the subjects of a snapshot that the kernel and the system's programs report.

Each leaves out what changes on its own, and what the Engine creates and removes with containers.
They run programs rather than read many files, because a program runs in parallel with the threads
of `diagnose`, while Python code runs one thread at a time.
"""

from __future__ import annotations

import re

from nodeagent.core import json_text
from nodeagent.core.errors import HostError
from nodeagent.diagnose.baseline.compare_snapshots import ENGINE_BRIDGE, Item, Items
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.machine.linux import proc

MAX_ITEMS = 2000  # of one subject: a router has a million routes
_CONTAINER_INTERFACE = re.compile(r"\b(veth[0-9a-f]+|vx-\w+|ov-\w+)\b")
_IGNORED_MOUNTS = re.compile(
    r"/(proc|sys|dev|run|snap|var/lib/containerd|var/lib/nodeagent/engine)/"
)
_SYSCTL_TREES = ("net", "vm", "fs", "kernel", "user")
# Directories and files below /proc/sys that are counters, or have side effects when read.
_IGNORED_SYSCTL_DIRECTORIES = (
    "veth*",
    "neigh",
    "random",
    "binfmt_misc",
    "quota",
    "pty",
    "sched_domain",
)
_IGNORED_SYSCTLS = (
    *("stat_refresh", "*-nr", "*-state", "*_count", "dentry-negative", "ns_last_pid"),
    *("*_key", "*secret", "perf_event_max_sample_rate", "tainted"),
)
# Units that start and stop on their own, and those that have their own checks.
_IGNORED_UNITS = re.compile(
    r"(user|user-runtime-dir|sshd?|systemd-coredump|getty)@|run-|nodeagent|packagekit|fwupd"
    r"|systemd-(timedated|hostnamed|localed)|polkit|(docker|containerd)\."
)
_QDISC = re.compile(r"qdisc (netem|tbf|htb|ingress) \S+ (dev \S+) (?:root refcnt \d+)?(.*)")
_CLUSTER_PROGRAMS = ("dockerd", "docker-proxy", "containerd", "consul")
_FIRST_EPHEMERAL_PORT = 32768  # the start of ip_local_port_range in ip(7)


def mounts(context: Context) -> Items:
    """Return `SOURCE TYPE OPTIONS` by mount point; of stacked mounts, the topmost.

    Baselines store the kernel's octal escapes as they are, except for a space in a mount point.
    """
    items = {}
    engine_root = data_root(context)
    for line in (context.probes.read("/proc/self/mountinfo", 4_194_304) or "").splitlines():
        head, _, tail = line.partition(" - ")  # proc_pid_mountinfo(5)
        _, _, _, root, mount_point, options, *_ = head.split(" ")
        kind, source, super_options = tail.split(" ")
        if _IGNORED_MOUNTS.match(mount_point):
            continue
        if _is_container_mount(mount_point, kind, engine_root):
            continue
        flags = options.split(",")
        if super_options.startswith("ro"):  # the file system itself, wherever it is mounted
            flags[0] = "ro"
        if kind == "tmpfs":
            flags += re.findall(r"(?:size|nr_inodes)=\w+", super_options)
        if root != "/":
            source += f"[{root}]"
        items[mount_point.replace("\\040", " ")] = Item(f"{source} {kind} {','.join(flags)}")
    return items


def _is_container_mount(mount_point: str, kind: str, engine_root: str) -> bool:
    if not mount_point.startswith(f"{engine_root}/"):
        return False
    return kind in ("overlay", "zfs") or "/mounts/" in mount_point


def links(context: Context) -> Items:
    """Return whether each interface is administratively up, and its MTU."""
    items = {}
    for link in json_text.parse(context.probes.run("ip", "-j", "link")):
        name = link["ifname"]
        if not _CONTAINER_INTERFACE.match(name):
            items[name] = Item("up" if "UP" in link["flags"] else "down")
            items[f"{name}: mtu"] = Item(str(link["mtu"]))
    return items


def addresses(context: Context) -> Items:
    """Return the IP addresses as `ip address add` takes them, without IPv6's automatic ones."""
    items = {}
    for link in json_text.parse(context.probes.run("ip", "-j", "address")):
        for address in link.get("addr_info", ()):
            if address["scope"] != "link" and not address.get("temporary"):
                items[f"{address['local']}/{address['prefixlen']} dev {link['ifname']}"] = Item()
    return items


def routes(context: Context) -> Items:
    """Return the routes of all tables except `local`, as `ip route add` takes them."""
    items = {}
    for line in _output_lines(context, "ip", "route", "show", "table", "all"):
        if "table local" not in line and not line.startswith("fe80::"):
            items[re.sub(r" (linkdown|expires \w+)", "", line)] = Item()
    return items


def routing_rules(context: Context) -> Items:
    """Return the routing policy rules as `ip rule add` takes them."""
    return {
        f"priority {line.replace(':', '', 1)}": Item()
        for line in _output_lines(context, "ip", "rule")
    }


def neighbours(context: Context) -> Items:
    """Return the permanent neighbour entries: the hardware addresses that were set by hand."""
    lines = _output_lines(context, "ip", "neighbour", "show", "nud", "permanent")
    return {line.removesuffix(" PERMANENT"): Item() for line in lines}


def queues(context: Context) -> Items:
    """Return the qdiscs that delay or drop packets (tc(8)), by `dev NAME root`."""
    items = {}
    for line in _output_lines(context, "tc", "qdisc"):
        queue = _QDISC.match(line)
        if queue:
            parent = "ingress" if queue[1] == "ingress" else "root"
            items[f"{queue[2]} {parent}"] = Item(f"{queue[1]}{queue[3]}")
    return items


def _output_lines(context: Context, *command: str) -> list[str]:
    """Return what a program prints, with single spaces, and without containers' interfaces."""
    lines = context.probes.run(*command).splitlines()[:MAX_ITEMS]
    return [" ".join(line.split()) for line in lines if not _CONTAINER_INTERFACE.search(line)]


def kernel_settings(context: Context) -> Items:
    """Return the kernel's settings by their sysctl(8) names."""
    exclusions = [f"--exclude-dir={name}" for name in _IGNORED_SYSCTL_DIRECTORIES]
    exclusions += [f"--exclude={name}" for name in _IGNORED_SYSCTLS]
    search = 'cd /proc/sys; grep -rs -m1 "$@"; :'  # some cannot be read
    output = context.probes.run("sh", "-c", search, "sh", *exclusions, "", *_SYSCTL_TREES)
    items = {}
    for line in output.splitlines():
        path, _, value = line.partition(":")
        if not ENGINE_BRIDGE.search(path):
            name = path.translate(str.maketrans("/.", "./"))
            items[name] = Item(" ".join(value.split()))
    return items


def packages(context: Context) -> Items:
    """Return the version of each installed package."""
    fields = "${db:Status-Status} ${binary:Package} ${Version} ${db-fsys:Last-Modified}\n"
    items = {}
    for line in context.probes.run("dpkg-query", "--show", f"--showformat={fields}").splitlines():
        status, name, version, changed_at = line.split(" ")
        if status not in ("config-files", "not-installed"):
            items[name] = Item(version, float(changed_at or 0))
    return items


def ports(context: Context) -> Items:
    """Return the owner's programs by the port they listen on; `detail` is the unit or the pid."""
    items = {}
    for line in _output_lines(context, "ss", "-Hlntup"):
        protocol, _, _, _, endpoint, *_ = line.split()
        process = re.search(r'users:\(\("([^"]+)",pid=(\d+)', line)
        if process is None or process[1] in _CLUSTER_PROGRAMS:
            continue
        if protocol == "udp" and int(endpoint.rpartition(":")[2]) >= _FIRST_EPHEMERAL_PORT:
            continue
        own_cgroups = context.read_text(f"/proc/{process[2]}/cgroup")
        unit = proc.own_service(own_cgroups, below="/system.slice/")
        holder = unit or process[2]
        if not holder.startswith("nodeagent"):
            program = f"{process[1]} of {holder}" if unit else process[1]
            items[f"{protocol} {endpoint}"] = Item(program, detail=holder)
    return items


def units(context: Context) -> Items:
    """Return the services, sockets and timers that run or have failed."""
    listing = ("list-units", "--plain", "--no-legend", "--type=service,socket,timer")
    items = {}
    for line in _output_lines(context, "systemctl", *listing):
        name, _, state, *_ = line.split()
        if state in ("active", "failed") and not _IGNORED_UNITS.match(name):
            items[name] = Item(state)
    return items


def resolver(context: Context) -> Items:
    """Return systemd-resolved's settings by `LINK: SETTING`; system-wide ones are `Global`."""
    if not context.is_active("systemd-resolved.service"):
        raise HostError("ask", "systemd-resolved", "it does not run")
    items = {}
    for paragraph in context.probes.run("resolvectl", "status", "--no-pager").split("\n\n"):
        title, _, body = paragraph.strip().partition("\n")
        link = title.rpartition("(")[2].rstrip(")")  # `Link 2 (eth0)`
        if (
            re.match(r"docker", link)
            or _CONTAINER_INTERFACE.match(link)
            or ENGINE_BRIDGE.match(link)
        ):
            continue
        items[link] = Item()
        unfolded = re.sub(r"\n +(?![A-Z][\w .]*: |resolv\.conf mode)(?=\S)", " ", body)
        for name, value in re.findall(r"(?m)^ *(Protocols|DNS Servers|DNS Domain): (.*)", unfolded):
            # The part after the slash is what the servers supported at the last query.
            items[f"{link}: {name}"] = Item(re.sub(r"/(un)?supported", "", value))
    return items
