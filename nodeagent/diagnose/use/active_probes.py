"""Active probes: they exercise what a node is for, in the way that its users would.

Nothing specifies which probes should pass: a machine may have no route to the internet, and a port
may be closed on purpose. So a probe counts only if it passed in the baseline that this node is
compared with (baseline/facts.py), and only those probes are run. All are run when a snapshot is
recorded.

The probes' names are stored in baselines and exchanged between releases, so they must not change.
A stored name that no probe has any more is ignored.
"""

from __future__ import annotations

import contextlib
import os
import re
import uuid
from collections.abc import Callable, Iterable, Mapping
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent.agent.steps.node.parse_resolv_conf import parse_nameservers
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.baseline import capture_host
from nodeagent.diagnose.baseline.facts import find_baseline
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently
from nodeagent.diagnose.engine.containers import (
    container_directory,
    container_title,
    read_containers,
    running_containers,
)
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.diagnose.host import apt_update_probe
from nodeagent.diagnose.network import container_firewall_probe
from nodeagent.diagnose.network.container_dns import resolve_in_container
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.linux.mount_table import mounted_at_boot
from nodeagent.machine.probes.protocol import WriteTarget
from nodeagent.spec.address import NoAddress, cluster_address

MAX_PROBES = 100  # of one kind
PROBE_TIMEOUT_S = 4.0
CONNECT_TIMEOUTS_S = (0.4, 1.6)  # the second attempt allows for a lost packet
APT_PROBE = "apt-get update"
ANY_NAME = "any name below "  # a random name is in no cache; "no such name" is an answer
NO_SUCH_NAME = ("Name or service not known", "No address associated with hostname")
DOCKER_HUB = "registry-1.docker.io"
NOBODY = 65534
DIRECTORIES = ("/", "/tmp", "/var", "/var/log", str(paths.STATE))
ENGINE_DIRECTORIES = ("containers", "image", "network", "overlay2", "swarm", "tmp", "volumes")
SOURCE_LISTS = ("/etc/apt/sources.list", "/etc/apt/sources.list.d/*", "/etc/apt/mirrors/*")
_PASSWD_ENTRY = re.compile(r"(?m)^([^:]+):[^:]*:(\d+):(\d+):")  # passwd(5)
IN_CONTAINER_PREFIX = "in "  # the prefix of DNS probes that run in a container's network
MAX_NETWORKS = 3  # in each of which one container looks up a name


class ProbeResults(TypedDict):
    """The results of the probes of one kind, by name."""

    worked: list[str]
    failed: dict[str, str]  # the error text of each probe that was expected to pass


NO_RESULTS: ProbeResults = {"worked": [], "failed": {}}


def _run_due_probes(
    context: Context, names: Iterable[str], run_all: Callable[[list[str]], Mapping[str, str]]
) -> ProbeResults:
    """Run those of the named probes that are due; `run_all` returns an error or "" for each."""
    expected = context.cached(find_baseline).passed_probes
    due = [name for name in names if context.comparison.runs_all_probes or name in expected]
    errors = run_all(due[:MAX_PROBES]) if due else {}
    return {
        "worked": [name for name, error_text in errors.items() if not error_text],
        "failed": {
            name: error_text
            for name, error_text in errors.items()
            if error_text and name in expected
        },
    }


def _needed_hosts(context: Context) -> set[str]:
    """Return the host names that this machine needs: of package sources and of registries."""
    hosts = {DOCKER_HUB}
    for pattern in (*SOURCE_LISTS, str(paths.DAEMON_JSON)):
        for path in context.probes.glob(pattern):
            text = re.sub(r"(?m)^\s*#.*", "", context.read_text(path))
            hosts.update(re.findall(r"://(?:[^/@\s]*@)?([\w.-]+\.[a-z][\w-]*)\b", text))
    for container in context.cached(read_containers):
        hosts.update(re.findall(r"^([\w.-]+\.[a-z][\w-]*)(?::\d+)?/", container["image"]))
    return hosts


def _probe_names(context: Context) -> ProbeResults:
    """Resolve the needed host names, random names below them, and one name as containers do."""
    hosts = _needed_hosts(context)
    names = sorted(hosts) + [f"{ANY_NAME}{host}" for host in sorted(hosts)[:3]]
    container_by_probe = _one_container_per_network(
        context, min(hosts - {DOCKER_HUB}, default=DOCKER_HUB)
    )
    names += container_by_probe

    def resolve(name: str) -> str:
        if name in container_by_probe:
            return _resolve_in_container(context, container_by_probe[name], name.split()[-1])
        for _ in range(2):
            resolver_error = context.probes.resolve(
                name.replace(ANY_NAME, f"x{uuid.uuid4().hex[:12]}.")
            )
            if not resolver_error or (name.startswith(ANY_NAME) and resolver_error in NO_SUCH_NAME):
                return ""
        return resolver_error

    def run_all(due: list[str]) -> dict[str, str]:
        limit_s = PROBE_TIMEOUT_S * context.probes.timeout_factor
        errors = map_concurrently(resolve, due, limit_s)
        late = [name for name in due if name not in errors]
        errors |= dict.fromkeys(late, f"no answer within {limit_s:g} s")
        return {name: errors[name] for name in due if name in errors}

    return _run_due_probes(context, names, run_all)


def _one_container_per_network(context: Context, host: str) -> dict[str, StoredContainer]:
    """Return one container per network, by probe name; prefer those that passed in the baseline."""
    candidates = {
        f"{IN_CONTAINER_PREFIX}{container_title(each)}, {host}": each
        for each in running_containers(context)
    }
    by_networks: dict[str, str] = {}
    for name in sorted(
        candidates, key=lambda name: (name not in context.cached(find_baseline).passed_probes, name)
    ):
        networks = " ".join(candidates[name]["networks"])
        if networks not in ("", "host", "none"):
            by_networks.setdefault(networks, name)
    return {name: candidates[name] for name in list(by_networks.values())[:MAX_NETWORKS]}


def _resolve_in_container(context: Context, container: StoredContainer, host: str) -> str:
    """Resolve a name with a container's network and resolv.conf; return the error, or ""."""
    file = f"{container_directory(context, container['id'])}/resolv.conf"
    try:
        resolve_in_container(
            context, container["id"], container["pid"], host, services="dns", attempts=3
        )
    except HostError:
        with contextlib.suppress(HostError):
            if context.read_text(f"/proc/{container['pid']}/cmdline"):  # or it has exited meanwhile
                servers = parse_nameservers(context.read_text(file))
                return f"no address from {', '.join(servers) or 'any server'}"
    return ""


def _probe_connections(context: Context, endpoints: Mapping[str, tuple[str, int]]) -> ProbeResults:
    """Connect to each address and port in `endpoints`, whose keys are the probes' names."""

    def connect(name: str) -> str:
        for timeout_s in CONNECT_TIMEOUTS_S:
            answer = context.probes.connect(*endpoints[name], timeout_s)
            if answer == "connected":
                return ""
        return f"connect to {endpoints[name][0]}:{endpoints[name][1]}: {answer}"

    return _run_due_probes(
        context, endpoints, lambda due: map_concurrently(connect, due, PROBE_TIMEOUT_S * 2)
    )


def _own_address(context: Context) -> str:
    with contextlib.suppress(NoAddress):  # other checks say why there is none
        return cluster_address(context.spec.address if context.spec else "", context.addresses)
    return "127.0.0.1"


def _probe_published_ports(context: Context) -> ProbeResults:
    """Connect to each TCP port that a container publishes, from this machine."""
    endpoints = {}
    for container in running_containers(context):
        for published in container["ports"]:
            address, port, protocol = re.split("[:/]", published)
            if protocol == "tcp":
                name = f"port {port} of {container_title(container)}"
                endpoints[name] = (address or _own_address(context), int(port))
    return _probe_connections(context, endpoints)


def _probe_from_outside(context: Context) -> ProbeResults:
    """Probe published ports as another machine would, and the containers' route to that machine."""
    titles: dict[str, str] = {}
    for container in running_containers(context):
        titles |= {
            re.split("[:/]", port)[1]: container_title(container) for port in container["ports"]
        }
    if not context.comparison.runs_all_probes and not context.cached(find_baseline).passed_probes:
        return NO_RESULTS
    address = _own_address(context)
    routes = container_firewall_probe.routes_to_probe(context, address, titles)

    def run_all(due: list[str]) -> dict[str, str]:
        return container_firewall_probe.probe_routes(
            context, address, {name: routes[name] for name in due}
        )

    return _run_due_probes(context, routes, run_all)


def _probe_log_listeners(context: Context) -> ProbeResults:
    """Connect to the log drivers' endpoints: a container cannot restart while its own is down."""
    endpoints = {}
    for container in running_containers(context):
        driver, *addresses = container["logs"]
        for host, port in re.findall(r"^(.+):(\d+)$", "".join(addresses)):
            endpoints[f"{driver} at {host}:{port}, where {container_title(container)} logs"] = (
                host,
                int(port),
            )
    return _probe_connections(context, endpoints)


def _probe_disks(context: Context) -> ProbeResults:
    """Write where the node and its containers write, as the same user, and check their mounts."""
    engine_root = data_root(context)
    engine_directories = (f"{engine_root}/{name}" for name in ENGINE_DIRECTORIES)
    present = filter(context.exists, (*engine_directories, *apt_update_probe.DIRECTORIES))
    directories = (*DIRECTORIES, engine_root, *present)
    targets = {f"write to {path}": WriteTarget(path) for path in directories}
    wanted = set(mounted_at_boot(context.read_text("/etc/fstab")))
    mounted = capture_host.mounts(context)
    targets |= {f"write to {path}": WriteTarget(path) for path in sorted(wanted & set(mounted))}
    targets |= _engine_targets(context, engine_root)
    for container in running_containers(context):
        targets |= _container_targets(context, container)
        for source in container["mounts"].values():
            wanted.update(map(str, (source, *PurePosixPath(source).parents)))
    mount_errors = {
        f"mount {path}": "" if path in mounted else "nothing is mounted there" for path in wanted
    }

    def run_all(due: list[str]) -> dict[str, str]:
        written = [name for name in due if name in targets]
        errors = context.probes.write([targets[name] for name in written])
        results = {name: mount_errors[name] for name in due if name in mount_errors}
        results |= zip(written, errors, strict=False)
        for name, target in targets.items():
            process, is_inside, _ = target.path.partition("/root/")
            if is_inside and not context.read_text(f"{process}/cmdline"):
                results.pop(name, None)  # its container has exited meanwhile
        return results

    expected = context.cached(find_baseline).passed_probes
    mounts = [
        name for name, error_text in mount_errors.items() if not error_text or name in expected
    ]
    return _run_due_probes(context, [*sorted(mounts), *targets], run_all)


def _engine_targets(context: Context, engine_root: str) -> dict[str, WriteTarget]:
    """Return, by probe name, the data-root as each daemon's unit sees it, and the socket."""
    targets = {}
    with contextlib.suppress(HostError):
        for unit in filter(context.is_active, (paths.ENGINE_UNIT, paths.CONTAINERD_UNIT)):
            root = f"/proc/{context.unit(unit)['MainPID']}/root"
            targets[f"write to {engine_root} as {unit}"] = WriteTarget(f"{root}{engine_root}")
        if context.is_active(paths.ENGINE_UNIT):
            targets |= _socket_targets(context)
    return targets


def _socket_targets(context: Context) -> dict[str, WriteTarget]:
    """Return the Engine's socket for its group, and for each user who is or was a member."""
    socket = str(paths.ENGINE_SOCKET)
    group = re.search(r"(?m)^docker:[^:]*:(\d+):(.*)", context.read_text("/etc/group"))
    members = group[2].split(",") if group else []
    targets = {}
    if group:
        targets[f"use {socket} as the group docker"] = WriteTarget(
            socket, uid=NOBODY, gid=int(group[1])
        )
    for user, uid, gid in _PASSWD_ENTRY.findall(context.read_text("/etc/passwd")):
        name = f"use {socket} as user {user}"
        if user in members or name in context.cached(find_baseline).passed_probes:
            best_gid = group[1] if group and user in members else gid
            targets[name] = WriteTarget(socket, uid=int(uid), gid=int(best_gid))
    return targets


def _container_targets(context: Context, container: StoredContainer) -> dict[str, WriteTarget]:
    """Return, by probe name, a container's volumes and mounts as its first process sees them."""
    status = context.read_text(f"/proc/{container['pid']}/status")
    ids = [int(number) for number in re.findall(r"(?m)^[UG]id:\s+\d+\s+(\d+)", status)]
    targets = {}
    for inside in {*container["mounts"], *container["written"]} if len(ids) == 2 else ():
        source = container["mounts"].get(inside, "")
        is_written = inside in container["written"]
        verb = "write to" if is_written else "read"
        path = os.path.normpath(f"/proc/{container['pid']}/root/{inside}")
        target = WriteTarget(path, source, ids[0], ids[1], is_written)
        targets[f"{verb} {source or inside} as {container_title(container)}"] = target
    return targets


def _probe_package_sources(context: Context) -> ProbeResults:
    """Have apt fetch from its sources and verify their signatures."""

    def run_all(_due: list[str]) -> dict[str, str]:
        since = context.cached(find_baseline).at or context.probes.clock()["now"]
        return {APT_PROBE: apt_update_probe.update_error(context.probes, since + 1)}

    return _run_due_probes(
        context, [APT_PROBE] if context.exists("/usr/bin/apt-get") else [], run_all
    )


NAMES = FactSource("try.names", _probe_names, is_slow=True)
PORTS = FactSource("try.ports", _probe_published_ports, is_slow=True)
FROM_OUTSIDE = FactSource("try.outside", _probe_from_outside, is_slow=True)
LOG_LISTENERS = FactSource("try.logs", _probe_log_listeners, is_slow=True)
DISKS = FactSource("try.disks", _probe_disks, is_slow=True)
PACKAGE_SOURCES = FactSource("try.packages", _probe_package_sources, is_slow=True)
SOURCES = (NAMES, PORTS, FROM_OUTSIDE, LOG_LISTENERS, DISKS, PACKAGE_SOURCES)
