"""Takes a snapshot of this node's configuration, without changing anything.

Each subject leaves out what changes on its own, and what the Engine creates and removes with
containers. Most subjects run a program instead of reading many files, because a program runs in
parallel with the threads of `diagnose`, while Python code runs one thread at a time.
"""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Callable
from functools import partial

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import redact
from nodeagent.diagnose.baseline import changes
from nodeagent.diagnose.baseline.snapshots import (
    EMPTY_TEXT,
    ENGINE_BRIDGE,
    TREES,
    Item,
    Items,
    Snapshot,
)
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.data_root import data_root, read_containers
from nodeagent.diagnose.engine.facts import query_engine
from nodeagent.machine.linux import proc
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, TaskTemplate
from nodeagent.shared import jobs
from nodeagent.shared.firewall import rule_sets


def take_snapshot(context: Context, previous: Snapshot) -> Snapshot:
    """Return all subjects that can be read now; raises PermissionError unless run as root.

    Files that have not changed since the snapshot `previous` are not read again.
    """
    # The subjects that query a daemon come last, because a daemon may hang.
    subjects: dict[str, Callable[[Context], Items]] = {
        "mount": capture_mounts,
        "link": _capture_links,
        "address": _capture_addresses,
        "route": _capture_routes,
        "routing rule": _capture_routing_rules,
        "neighbour": _capture_neighbours,
        "queue": _capture_queues,
        "iptables": capture_iptables,
        "nft": _capture_nftables,
        "sysctl": _capture_kernel_settings,
        "package": _capture_packages,
        "port": _capture_ports,
        "container": _capture_containers,
        "file": partial(capture_files, previous=previous.get("file", {})),
        "unit": _capture_units,
        "resolver": _capture_resolver,
        "node": _capture_nodes,
        "service": _capture_services,
        "maintenance": capture_maintenance,
    }
    snapshot: Snapshot = {}
    for subject, read in subjects.items():
        # A program is not installed or hangs, or its output is unexpected.
        with contextlib.suppress(HostError, ValueError, LookupError, TypeError):
            snapshot[subject] = read(context)
    return snapshot


# -- Files

# Files that programs rewrite on their own.
EXCLUDED = (
    *("/etc/ssl/certs/*.[0-9]", "/etc/alternatives/*.gz", "/etc/ld.so.cache", "/etc/adjtime"),
    *("/etc/lvm/archive", "/etc/.*", "/etc/*-"),
)
MAX_FILES = 5000
MAX_HASHED_BYTES = 1 << 20  # a bigger file's content is not compared
MAX_TEXT_BYTES = 16_384
MAX_TOTAL_TEXT_BYTES = 262_144
HASH_DIGITS = 12
HASH_TIMEOUT_S = 5.0
_FILE_TYPES = {"d": "directory", "s": "socket"}
_FIND_FORMAT = "%p\\0%y %m %U:%G %s %C@ %l\\0"


def capture_files(context: Context, previous: Items) -> Items:
    """Return the files below TREES and the paths that containers mount, by path.

    A file's value is `MODE OWNER CONTENT`, and `at` is its status change time (ctime). The content
    is a hash, `-> TARGET` for a symbolic link, or else the file's type. The text is stored too if
    the file is short and world-readable, contains nothing that looks like a secret, and is relevant
    to a node (it has a topic in changes.py).
    """
    items = {}
    unread = []
    for path, fields in _list_files(context, previous):
        kind, mode, owner, size, changed_at, target = fields.split(" ", 5)
        item = Item(f"{mode} {owner}", float(changed_at))
        if kind == "l":
            items[path] = item._replace(value=f"{item.value} -> {target}")
        elif kind != "f":
            items[path] = item._replace(value=f"{item.value} {_FILE_TYPES.get(kind, 'device')}")
        elif path in previous and previous[path].at == item.at:
            items[path] = previous[path]
        elif int(size) > MAX_HASHED_BYTES or not path.startswith(TREES):
            items[path] = item._replace(value=f"{item.value} file")
        else:
            items[path] = item
            unread.append(path)
    _add_contents(context, items, unread)
    return items


def _list_files(context: Context, previous: Items) -> list[tuple[str, str]]:
    """Return the path of each file, with the other fields of _FIND_FORMAT as one string.

    A path that no container mounts any more stays in the list, or it would count as gone.
    """
    exclusions = [
        argument for pattern in EXCLUDED for argument in ("-path", pattern, "-prune", "-o")
    ]
    followed = {str(paths.ENGINE_SOCKET), data_root(context), "/tmp", *previous}
    followed |= mounted_paths(context)
    single_paths = sorted(path for path in followed if not path.startswith(TREES))
    listed: list[str] = []
    for arguments in ((*TREES, *exclusions), (*single_paths, "-maxdepth", "0")):
        search = 'find "$@" 2>/dev/null; :'  # some paths do not exist
        output = context.probes.run("sh", "-c", search, "sh", *arguments, "-printf", _FIND_FORMAT)
        listed += output.split("\0")[:-1]
    return sorted(zip(listed[::2], listed[1::2], strict=True))[:MAX_FILES]


def _add_contents(context: Context, items: Items, unread: list[str]) -> None:
    """Add the hash to the items of the `unread` paths, and the text where it may be stored."""
    if not unread:
        return
    hashing = 'sha256sum --zero -- "$@" 2>/dev/null; :'  # a file may be gone by now
    output = context.probes.run("sh", "-c", hashing, "sh", *unread, timeout_s=HASH_TIMEOUT_S)
    remaining_bytes = MAX_TOTAL_TEXT_BYTES - sum(len(item.detail) for item in items.values())
    for line in output.split("\0")[:-1]:
        sha256, _, path = line.partition("  ")
        item = items[path]
        text = _storable_text(context, path, item) if remaining_bytes > 0 else ""
        remaining_bytes -= len(text)
        items[path] = Item(f"{item.value} {sha256[:HASH_DIGITS]}", item.at, text)


def _storable_text(context: Context, path: str, item: Item) -> str:
    """Return a file's text if it may be stored, else ""."""
    is_world_readable = int(item.value.split()[0], 8) & 0o004
    if not is_world_readable or not changes.topic_of_name(path):
        return ""
    text = context.probes.read(path, MAX_TEXT_BYTES + 1)
    if text is None or len(text.encode()) > MAX_TEXT_BYTES or "\ufffd" in text or "\0" in text:
        return ""
    # Any variable in a unit's environment may be a secret.
    if redact(text) != text or "Environment=" in text.replace('Environment="HTTP', ""):
        return ""
    return text or EMPTY_TEXT


# -- Kernel and system state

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


def capture_mounts(context: Context) -> Items:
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


def _capture_links(context: Context) -> Items:
    """Return whether each interface is administratively up, and its MTU."""
    items = {}
    for link in json_text.parse(context.probes.run("ip", "-j", "link")):
        name = link["ifname"]
        if not _CONTAINER_INTERFACE.match(name):
            items[name] = Item("up" if "UP" in link["flags"] else "down")
            items[f"{name}: mtu"] = Item(str(link["mtu"]))
    return items


def _capture_addresses(context: Context) -> Items:
    """Return the IP addresses as `ip address add` takes them, without IPv6's automatic ones."""
    items = {}
    for link in json_text.parse(context.probes.run("ip", "-j", "address")):
        for address in link.get("addr_info", ()):
            if address["scope"] != "link" and not address.get("temporary"):
                items[f"{address['local']}/{address['prefixlen']} dev {link['ifname']}"] = Item()
    return items


def _capture_routes(context: Context) -> Items:
    """Return the routes of all tables except `local`, as `ip route add` takes them."""
    items = {}
    for line in _output_lines(context, "ip", "route", "show", "table", "all"):
        if "table local" not in line and not line.startswith("fe80::"):
            items[re.sub(r" (linkdown|expires \w+)", "", line)] = Item()
    return items


def _capture_routing_rules(context: Context) -> Items:
    """Return the routing policy rules as `ip rule add` takes them."""
    return {
        f"priority {line.replace(':', '', 1)}": Item()
        for line in _output_lines(context, "ip", "rule")
    }


def _capture_neighbours(context: Context) -> Items:
    """Return the permanent neighbour entries: the hardware addresses that were set by hand."""
    lines = _output_lines(context, "ip", "neighbour", "show", "nud", "permanent")
    return {line.removesuffix(" PERMANENT"): Item() for line in lines}


def _capture_queues(context: Context) -> Items:
    """Return the qdiscs that delay or drop packets (tc(8)), by `dev NAME root`."""
    items = {}
    for line in _output_lines(context, "tc", "qdisc"):
        queue = _QDISC.match(line)
        if queue:
            parent = "ingress" if queue[1] == "ingress" else "root"
            items[f"{queue[2]} {parent}"] = Item(f"{queue[1]}{queue[3]}")
    return items


def _output_lines(context: Context, *command: str) -> list[str]:
    """Return a program's output lines, with single spaces, and without containers' interfaces."""
    lines = context.probes.run(*command).splitlines()[:MAX_ITEMS]
    return [" ".join(line.split()) for line in lines if not _CONTAINER_INTERFACE.search(line)]


def _capture_kernel_settings(context: Context) -> Items:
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


def _capture_packages(context: Context) -> Items:
    """Return the version of each installed package."""
    fields = "${db:Status-Status} ${binary:Package} ${Version} ${db-fsys:Last-Modified}\n"
    items = {}
    for line in context.probes.run("dpkg-query", "--show", f"--showformat={fields}").splitlines():
        status, name, version, changed_at = line.split(" ")
        if status not in ("config-files", "not-installed"):
            items[name] = Item(version, float(changed_at or 0))
    return items


def _capture_ports(context: Context) -> Items:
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


def _capture_units(context: Context) -> Items:
    """Return the services, sockets and timers that run or have failed."""
    listing = ("list-units", "--plain", "--no-legend", "--type=service,socket,timer")
    items = {}
    for line in _output_lines(context, "systemctl", *listing):
        name, _, state, *_ = line.split()
        if state in ("active", "failed") and not _IGNORED_UNITS.match(name):
            items[name] = Item(state)
    return items


def _capture_resolver(context: Context) -> Items:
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


# -- Firewall rules

# As Engines 20.10 to 29 write them: moby libnetwork/drivers/bridge, and its service_linux.go.
_ENGINE_RULES = (
    r"-N DOCKER",
    r"-A \S+ .*-j DOCKER\S*$",
    r"-A DOCKER\S* -j RETURN$",
    r"-A DOCKER-INGRESS .*-j (ACCEPT|DNAT)",
    r"-A DOCKER(?!-USER)\S* .*-[io] BRIDGE ",
    r"-A DOCKER .*-j DNAT",
    r"-A FORWARD .*-[io] BRIDGE .*-j ACCEPT$",
    r"-A FORWARD -i (?P<bridge>BRIDGE) -o (?P=bridge) -j DROP$",
    r"-A POSTROUTING .*-o BRIDGE .*-j MASQUERADE$",
    r"-A POSTROUTING -s (?P<own>\S+) -d (?P=own) .*-j MASQUERADE$",
    r"-A PREROUTING -d \S+ ! -i (BRIDGE|lo) .*-j DROP$",
    r"-A (IN|OUT)PUT .*--dport 4789 .*-m (u32|bpf|policy)",
    r"-A OUTPUT .*--comment nodeagent ",  # by agent/steps/surviving_worker.py
)


def capture_iptables(context: Context) -> Items:
    """Return each rule and chain except the Engine's, named by the command that creates it.

    A rule's `detail` is its position in the chain. A chain's policy is an item with a value; the
    default policy, ACCEPT, is left out.
    """
    names = [path.split("/")[-2] for path in context.probes.glob("/sys/class/net/*/bridge")]
    bridge = "|".join(("docker0", "docker_gwbridge", "br-[0-9a-f]{12}", *map(re.escape, names)))
    engine_rule = re.compile("|".join(_ENGINE_RULES).replace("BRIDGE", f"(?:{bridge})"))
    items: Items = {}
    default, *legacy = rule_sets.ipv4_programs(context)
    for program in (default, "ip6tables", *legacy):
        for table, lines in rule_sets.iptables_tables(context, program).items():
            _add_table(items, f"{program} -t {table}", lines, engine_rule)
    return items


def _add_table(items: Items, command: str, lines: list[str], engine_rule: re.Pattern[str]) -> None:
    positions: Counter[str] = Counter()
    for line in lines:
        chain, _, rest = line.removeprefix("-A ").partition(" ")
        if line.startswith("-A "):
            positions[chain] += 1
            if not engine_rule.match(line) and len(items) < MAX_ITEMS:
                items[f"{command} {line}"] = Item(detail=str(positions[chain]))
        elif rest.startswith("DROP "):
            items[f"{command} -P {chain[1:]}"] = Item("DROP")
        elif rest.startswith("- ") and not engine_rule.match(f"-N {chain[1:]}"):
            items[f"{command} -N {chain[1:]}"] = Item()


def _capture_nftables(context: Context) -> Items:
    """Return `table …`, `chain …` and `rule …` of the tables that iptables does not show.

    A chain's value is its hook and policy; a rule's `detail` is the handle needed to delete it.
    """
    has_nft = context.probes.glob("/usr/*bin/nft")
    listing = ("nft", "--handle", "--stateless", "--terse", "list", "ruleset")
    ruleset = context.probes.run(*listing) if has_nft else ""
    items = {}
    table = chain = ""
    for line in ruleset.splitlines()[: MAX_ITEMS * 5]:
        text, _, handle = line.strip().partition(" # handle ")
        if line.startswith("table "):
            table = " ".join(text.split()[1:3])
        if not rule_sets.is_third_party_table(table) or text.startswith("#"):
            continue
        if line.startswith("table "):
            items[f"table {table}"] = Item()
        elif text.startswith("chain "):
            chain = f"{table} {text.split()[1]}"
        elif line == "\t}":
            chain = ""
        elif chain and text.startswith("type "):
            items[f"chain {chain}"] = Item(text)
        elif chain and handle:
            items[f"rule {chain} {text}"] = Item(detail=handle)
    return items


# -- Containers, Swarm and Consul

_NODE_MAINTENANCE = "_node_maintenance"
_SERVICE_MAINTENANCE = "_service_maintenance:"


def _capture_containers(context: Context) -> Items:
    """Return each container's state and settings, except Swarm tasks and `--rm` containers.

    They are read from the Engine's files, which are available even while it is down.
    """
    items = {}
    for container in context.cached(read_containers):
        if container["service"] or container["is_passing"]:
            continue
        name = container["name"]
        items[name] = Item(container["state"], max(container["began_at"], container["ended_at"]))
        settings = {
            "image": container["image"],
            "restart": container["policy"],
            "ports": " ".join(container["ports"]),
            "networks": " ".join(container["networks"]),
            "mounts": " ".join(container["mounts"].values()),
            "logs": " ".join(container["logs"]),
            **container["limits"],
        }
        for setting, value in settings.items():
            items[f"{name}: {setting}"] = Item(value)
    return items


def mounted_paths(context: Context) -> set[str]:
    """Return the host paths that containers mount, except those of `--rm` containers."""
    host_paths: set[str] = set()
    for container in context.cached(read_containers):
        if not container["is_passing"]:
            host_paths.update(container["mounts"].values())
    return host_paths


def _capture_nodes(context: Context) -> Items:
    """Return each Swarm node's availability and labels; works only on a manager."""
    items = {}
    for node in map(SwarmNode.from_api, query_engine(context, "/nodes")):
        items[node.name] = Item(node.availability)
        for label, value in node.labels.items():
            if not label.startswith("nodeagent."):  # the servers set these
                items[f"{node.name}: {label}"] = Item(value)
    return items


def _capture_services(context: Context) -> Items:
    """Return each service's desired replicas, and the settings that decide where tasks run."""
    items = {}
    for listed in map(SwarmService, query_engine(context, "/services")):
        if listed.is_one_off:
            continue
        service = SwarmService.with_spec(jobs.spec_of_last_run(listed))
        template = service.template
        settings = {
            "image": template.image,
            "constraints": " ".join(template.constraints),
            # Stored baselines have `None` for a port that the Swarm chooses.
            "ports": " ".join(str(port.published or None) for port in service.ports),
            "mounts": " ".join(mount.source for mount in template.mounts),
            "resources": _format_resources(template),
            "logs": template.log_driver,
        }
        items[service.name] = Item(f"{service.replicas} replicas" if service.is_replicated else "")
        for setting, value in settings.items():
            items[f"{service.name}: {setting}"] = Item(value)
    return items


def _format_resources(template: TaskTemplate) -> str:
    """Return `Limits.MemoryBytes=1024 …`."""
    pairs = []
    for kind, resources in (("Limits", template.limits), ("Reservations", template.reservations)):
        pairs += [f"{kind}.{name}={value}" for name, value in resources.data.items()]
    return " ".join(pairs)


def capture_maintenance(context: Context) -> Items:
    """Return the reason for each `consul maint`, by `node` or `service ID`.

    Consul stores each as a check in a file, whose modification time says when it began.
    """
    items = {}
    for path, file in context.files(f"{paths.CONSUL_DATA}/checks/*").items():
        if file.is_directory:
            continue
        check = json_text.nested_object(json_text.parse(context.probes.read(path) or "{}"), "Check")
        check_id = check.get("CheckID", "")
        item = Item(check.get("Notes", ""), file.mtime_s)
        if check_id == _NODE_MAINTENANCE:
            items["node"] = item
        elif check_id.startswith(_SERVICE_MAINTENANCE):
            items[f"service {check_id.removeprefix(_SERVICE_MAINTENANCE)}"] = item
    return items
