"""The subjects of a picture that the kernel and the machine's own programs tell.

Each leaves out what changes by itself, and what the Engine makes and removes with containers. They
ask programs, and read few files: these run beside the threads of `diagnose`, not in turn with them.
"""

from __future__ import annotations

import re

from nodeagent.diagnose.baseline.snapshots import ENGINE_BRIDGE, Item, Items, View
from nodeagent.errors import HostError
from nodeagent.machine import json_text

MAX_ITEMS = 2000  # of one subject: a router has a million routes
_OF_CONTAINERS = re.compile(r"\b(veth[0-9a-f]+|vx-\w+|ov-\w+)\b")
_NO_DISKS = re.compile(r"/(proc|sys|dev|run|snap|var/lib/containerd|var/lib/nodeagent/engine)/")
_SETTINGS = ("net", "vm", "fs", "kernel", "user")
# Directories and files below /proc/sys that count, or that do something when they are read.
_NO_SETTINGS_IN = ("veth*", "neigh", "random", "binfmt_misc", "quota", "pty", "sched_domain")
_NO_SETTINGS = (
    *("stat_refresh", "*-nr", "*-state", "*_count", "dentry-negative", "ns_last_pid"),
    *("*_key", "*secret", "perf_event_max_sample_rate", "tainted"),
)
# Units that come and go by themselves, and those that checks of their own judge.
_PASSING_UNITS = re.compile(
    r"(user|user-runtime-dir|sshd?|systemd-coredump|getty)@|run-|nodeagent|packagekit|fwupd"
    r"|systemd-(timedated|hostnamed|localed)|polkit|(docker|containerd)\."
)
_QUEUE = re.compile(r"qdisc (netem|tbf|htb|ingress) \S+ (dev \S+) (?:root refcnt \d+)?(.*)")
_OWN_PROGRAMS = ("dockerd", "docker-proxy", "containerd", "consul")
_FIRST_PASSING_PORT = 32768  # clients get theirs from here on: ip_local_port_range in ip(7)


def mounts(view: View) -> Items:
    """Return `SOURCE TYPE OPTIONS` by the place; of several at one place, the one on top."""
    items = {}
    for line in (view.probes.read("/proc/self/mountinfo", 4_194_304) or "").splitlines():
        head, _, tail = line.partition(" - ")  # proc_pid_mountinfo(5)
        _, _, _, root, place, options, *_ = head.split(" ")
        kind, source, own_options = tail.split(" ")
        if _NO_DISKS.match(place) or _is_of_engine(place, kind, view.data_root):
            continue
        flags = options.split(",")
        if own_options.startswith("ro"):  # the file system itself, wherever it is mounted
            flags[0] = "ro"
        if kind == "tmpfs":
            flags += re.findall(r"(?:size|nr_inodes)=\w+", own_options)
        if root != "/":
            source += f"[{root}]"
        items[place.replace("\\040", " ")] = Item(f"{source} {kind} {','.join(flags)}")
    return items


def _is_of_engine(place: str, kind: str, data_root: str) -> bool:
    if not place.startswith(f"{data_root}/"):
        return False
    return kind in ("overlay", "zfs") or "/mounts/" in place


def links(view: View) -> Items:
    """Return whether each interface was set up, and its MTU."""
    items = {}
    for link in json_text.parse(view.probes.run("ip", "-j", "link")):
        name = link["ifname"]
        if not _OF_CONTAINERS.match(name):
            items[name] = Item("up" if "UP" in link["flags"] else "down")
            items[f"{name}: mtu"] = Item(str(link["mtu"]))
    return items


def addresses(view: View) -> Items:
    """Return them as `ip address add` takes them; not those that IPv6 makes by itself."""
    items = {}
    for link in json_text.parse(view.probes.run("ip", "-j", "address")):
        for address in link.get("addr_info", ()):
            if address["scope"] != "link" and not address.get("temporary"):
                items[f"{address['local']}/{address['prefixlen']} dev {link['ifname']}"] = Item()
    return items


def routes(view: View) -> Items:
    """Return those of all tables but the kernel's own, as `ip route add` takes them."""
    items = {}
    for line in _lines(view, "ip", "route", "show", "table", "all"):
        if "table local" not in line and not line.startswith("fe80::"):
            items[re.sub(r" (linkdown|expires \w+)", "", line)] = Item()
    return items


def routing_rules(view: View) -> Items:
    """Return them as `ip rule add` takes them."""
    return {f"priority {line.replace(':', '', 1)}": Item() for line in _lines(view, "ip", "rule")}


def neighbours(view: View) -> Items:
    """Return the hardware addresses that somebody has set by hand."""
    lines = _lines(view, "ip", "neighbour", "show", "nud", "permanent")
    return {line.removesuffix(" PERMANENT"): Item() for line in lines}


def queues(view: View) -> Items:
    """Return what delays or drops packets on an interface (tc(8)), by `dev NAME root`."""
    items = {}
    for line in _lines(view, "tc", "qdisc"):
        queue = _QUEUE.match(line)
        if queue:
            place = "ingress" if queue[1] == "ingress" else "root"
            items[f"{queue[2]} {place}"] = Item(f"{queue[1]}{queue[3]}")
    return items


def _lines(view: View, *command: str) -> list[str]:
    """Return what a program prints, with single spaces, and without containers' interfaces."""
    lines = view.probes.run(*command).splitlines()[:MAX_ITEMS]
    return [" ".join(line.split()) for line in lines if not _OF_CONTAINERS.search(line)]


def kernel_settings(view: View) -> Items:
    """Return them by their names for sysctl(8)."""
    left_out = [f"--exclude-dir={name}" for name in _NO_SETTINGS_IN]
    left_out += [f"--exclude={name}" for name in _NO_SETTINGS]
    search = 'cd /proc/sys; grep -rs -m1 "$@"; :'  # some cannot be read
    printed = view.probes.run("sh", "-c", search, "sh", *left_out, "", *_SETTINGS)
    items = {}
    for line in printed.splitlines():
        path, _, value = line.partition(":")
        if not ENGINE_BRIDGE.search(path):
            name = path.translate(str.maketrans("/.", "./"))
            items[name] = Item(" ".join(value.split()))
    return items


def packages(view: View) -> Items:
    """Return the version of each that is installed."""
    fields = "${db:Status-Status} ${binary:Package} ${Version} ${db-fsys:Last-Modified}\n"
    items = {}
    for line in view.probes.run("dpkg-query", "--show", f"--showformat={fields}").splitlines():
        status, name, version, changed_at = line.split(" ")
        if status not in ("config-files", "not-installed"):
            items[name] = Item(version, float(changed_at or 0))
    return items


def ports(view: View) -> Items:
    """Return which of the owner's programs listens where; `more` is its unit or its process id."""
    items = {}
    for line in _lines(view, "ss", "-Hlntup"):
        protocol, _, _, _, place, *_ = line.split()
        process = re.search(r'users:\(\("([^"]+)",pid=(\d+)', line)
        if process is None or process[1] in _OWN_PROGRAMS:
            continue
        if protocol == "udp" and int(place.rpartition(":")[2]) >= _FIRST_PASSING_PORT:
            continue
        groups = view.probes.read(f"/proc/{process[2]}/cgroup") or ""
        unit = re.search(r"/system\.slice/(?:\S*/)?([^/\s]+\.service)$", groups, re.MULTILINE)
        holder = unit[1] if unit else process[2]
        if not holder.startswith("nodeagent"):
            program = f"{process[1]} of {holder}" if unit else process[1]
            items[f"{protocol} {place}"] = Item(program, more=holder)
    return items


def units(view: View) -> Items:
    """Return the services, sockets and timers that run or have failed."""
    listing = ("list-units", "--plain", "--no-legend", "--type=service,socket,timer")
    items = {}
    for line in _lines(view, "systemctl", *listing):
        name, _, state, *_ = line.split()
        if state in ("active", "failed") and not _PASSING_UNITS.match(name):
            items[name] = Item(state)
    return items


def resolver(view: View) -> Items:
    """Return what systemd-resolved goes by, by `LINK: SETTING`; the machine's own are `Global`."""
    if "systemd-resolved.service" not in view.running_units:
        raise HostError("ask", "systemd-resolved", "it does not run")
    items = {}
    for paragraph in view.probes.run("resolvectl", "status", "--no-pager").split("\n\n"):
        title, _, body = paragraph.strip().partition("\n")
        link = title.rpartition("(")[2].rstrip(")")  # `Link 2 (eth0)`
        if re.match(r"docker", link) or _OF_CONTAINERS.match(link) or ENGINE_BRIDGE.match(link):
            continue
        items[link] = Item()
        unfolded = re.sub(r"\n +(?![A-Z][\w .]*: |resolv\.conf mode)(?=\S)", " ", body)
        for name, value in re.findall(r"(?m)^ *(Protocols|DNS Servers|DNS Domain): (.*)", unfolded):
            # Behind the slash stands what its servers could do when they were last asked.
            items[f"{link}: {name}"] = Item(re.sub(r"/(un)?supported", "", value))
    return items
