"""Trials of what a node is for, each by the way that its users go.

Nobody has said which of them are to succeed: a machine may have no way to the internet, a port may
be closed on purpose. So a trial counts only if it succeeded on the node with which this one is
compared (before.py), and only those are made; all are made when a picture is taken.
"""

from __future__ import annotations

import contextlib
import os
import re
import uuid
from collections.abc import Callable, Iterable, Mapping
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent import paths
from nodeagent.diagnose.baseline import capture_host
from nodeagent.diagnose.facts import Context, Source, apt, as_object, at_once, published_ports
from nodeagent.diagnose.facts.baseline_diff import view, well
from nodeagent.diagnose.facts.engine_config import decoded, options_in
from nodeagent.diagnose.facts.workloads import containers
from nodeagent.errors import HostError
from nodeagent.machine.consul_api import dns_place
from nodeagent.machine.probe_protocol import Place
from nodeagent.machine.stored_containers import StoredContainer
from nodeagent.spec.address import NoAddress, cluster_address
from nodeagent.steps.node.resolv_conf import servers_in

MAX_TRIALS = 100  # of one kind
NAMES_S = 4.0
CONNECT_S = (0.4, 1.6)  # the second try outlasts a packet that was lost
APT = "apt-get update"
ANY_NAME = "any name below "  # is in no cache; that there is no such name is an answer
NO_SUCH_NAME = ("Name or service not known", "No address associated with hostname")
DOCKER_HUB = "registry-1.docker.io"
CONTAINERD = "containerd.service"
SHIM = "containerd-shim-runc-v2"
NOBODY = 65534
DIRECTORIES = ("/", "/tmp", "/var", "/var/log", str(paths.STATE))
ENGINE_DIRECTORIES = ("containers", "image", "network", "overlay2", "swarm", "tmp", "volumes")
SOURCE_LISTS = ("/etc/apt/sources.list", "/etc/apt/sources.list.d/*", "/etc/apt/mirrors/*")
_FSTAB_PLACE = re.compile(r"(?m)^\s*[^#\s]\S*\s+(/\S*)\s(?!.*noauto)")
_USER = re.compile(r"(?m)^([^:]+):[^:]*:(\d+):(\d+):")  # passwd(5)
IN_CONTAINER = "in "  # begins the name of a trial of names that is made as a container
MAX_NETWORKS = 3  # in each of which one container looks up a name
# $1 is a container's resolv.conf, $2 its process, $3 the name.
_LOOK_UP_INSIDE = """
mount --bind "$1" /etc/resolv.conf || exit 0
RES_OPTIONS='timeout:1 attempts:3' exec nsenter --target "$2" --net getent -s dns ahostsv4 "$3"
"""


class Trials(TypedDict):
    """What came of the trials of one kind, by their names."""

    worked: list[str]
    failed: dict[str, str]  # of those that are to succeed: why, in the failing program's words


NO_TRIALS: Trials = {"worked": [], "failed": {}}


def _tried(
    context: Context, names: Iterable[str], try_all: Callable[[list[str]], Mapping[str, str]]
) -> Trials:
    """Make those of these trials that are due; `try_all` says of each what is wrong, or ""."""
    expected = context.once(well).worked
    due = [name for name in names if context.comparison.tries_all or name in expected]
    troubles = try_all(due[:MAX_TRIALS]) if due else {}
    return {
        "worked": [name for name, trouble in troubles.items() if not trouble],
        "failed": {name: why for name, why in troubles.items() if why and name in expected},
    }


def _hosts(context: Context) -> set[str]:
    """Return the names that this machine has a use for: of packages' sources, and of registries."""
    hosts = {DOCKER_HUB}
    for pattern in (*SOURCE_LISTS, str(paths.DAEMON_JSON)):
        for path in context.probes.glob(pattern):
            text = re.sub(r"(?m)^\s*#.*", "", context.text(path))
            hosts.update(re.findall(r"://(?:[^/@\s]*@)?([\w.-]+\.[a-z][\w-]*)\b", text))
    for container in context.once(containers):
        hosts.update(re.findall(r"^([\w.-]+\.[a-z][\w-]*)(?::\d+)?/", container["image"]))
    return hosts


def _names(context: Context) -> Trials:
    """Look them up, and any other below them; and one as containers do."""
    hosts = _hosts(context)
    names = sorted(hosts) + [f"{ANY_NAME}{host}" for host in sorted(hosts)[:3]]
    of_consul = f"consul.service.{context.spec.domain}" if context.spec else ""
    names += [of_consul] if of_consul else []
    inside = _askers(context, min(hosts - {DOCKER_HUB}, default=DOCKER_HUB))
    names += inside

    def trouble(name: str) -> str:
        if name in inside:
            return _look_up_inside(context, inside[name], name.split()[-1])
        for _ in range(2):
            words = context.probes.resolve(name.replace(ANY_NAME, f"x{uuid.uuid4().hex[:12]}."))
            if not words or (name.startswith(ANY_NAME) and words in NO_SUCH_NAME):
                return ""
            if name == of_consul and not _consul_knows(context, name):
                return ""  # that is not the resolver's fault, and other checks say whose
        return words

    def try_all(due: list[str]) -> dict[str, str]:
        limit_s = NAMES_S * context.probes.patience
        troubles = at_once(trouble, due, limit_s)
        late = [name for name in due if name not in troubles]
        if of_consul in late and not _consul_knows(context, of_consul):
            late.remove(of_consul)
        troubles |= dict.fromkeys(late, f"no answer within {limit_s:g} s")
        return {name: troubles[name] for name in due if name in troubles}

    return _tried(context, names, try_all)


def _askers(context: Context, host: str) -> dict[str, StoredContainer]:
    """Return a container of each network by the name of its trial; those that were tried first."""
    named = {f"{IN_CONTAINER}{title(each)}, {host}": each for each in _running(context)}
    by_networks: dict[str, str] = {}
    for name in sorted(named, key=lambda name: (name not in context.once(well).worked, name)):
        networks = " ".join(named[name]["networks"])
        if networks not in ("", "host", "none"):
            by_networks.setdefault(networks, name)
    return {name: named[name] for name in list(by_networks.values())[:MAX_NETWORKS]}


def _look_up_inside(context: Context, container: StoredContainer, host: str) -> str:
    """Ask from a container's network, and whom it asks; return what is wrong, or ""."""
    file = f"{context.once(view).data_root}/containers/{container['id']}/resolv.conf"
    script = ("sh", "-c", _LOOK_UP_INSIDE, "sh", file, str(container["pid"]), host)
    try:
        context.probes.run("unshare", "--mount", *script, timeout_s=NAMES_S)
    except HostError:
        with contextlib.suppress(HostError):
            if context.text(f"/proc/{container['pid']}/cmdline"):  # else it has ended meanwhile
                return (
                    f"no address from {', '.join(servers_in(context.text(file))) or 'any server'}"
                )
    return ""


def _consul_knows(context: Context, name: str) -> bool:
    address, port = dns_place(as_object(context.text(paths.CONSUL_CONFIG)))
    return context.probes.ask_dns(address, port, name, "A")[:1].isdecimal()


def _running(context: Context) -> list[StoredContainer]:
    """Return the containers that run, but for tasks that the Swarm is ending."""
    return [
        container
        for container in context.once(containers)
        if container["state"] == "running"
        and not (container["service"] and container["is_told_to_stop"])
    ]


def title(container: StoredContainer) -> str:
    """Return what a container is called in trials: the next task of a service is called alike."""
    if container["service"]:
        return f"service {container['service']}"
    return f"container {container['name']}"


def _connections(context: Context, places: Mapping[str, tuple[str, int]]) -> Trials:
    """Connect to addresses and ports, which are given by the names of their trials."""

    def trouble(name: str) -> str:
        for timeout_s in CONNECT_S:
            answer = context.probes.connect(*places[name], timeout_s)
            if answer == "connected":
                return ""
        return f"connect to {places[name][0]}:{places[name][1]}: {answer}"

    return _tried(context, places, lambda due: at_once(trouble, due, NAMES_S * 2))


def _own_address(context: Context) -> str:
    with contextlib.suppress(NoAddress):  # other checks say why there is none
        return cluster_address(context.spec.address if context.spec else "", context.addresses)
    return "127.0.0.1"


def _ports(context: Context) -> Trials:
    """Connect to each TCP port that a container publishes, from this machine."""
    places = {}
    for container in _running(context):
        for published in container["ports"]:
            address, port, protocol = re.split("[:/]", published)
            if protocol == "tcp":
                name = f"port {port} of {title(container)}"
                places[name] = (address or _own_address(context), int(port))
    return _connections(context, places)


def _from_outside(context: Context) -> Trials:
    """Connect to them as another machine does, and from containers to that machine."""
    titles: dict[str, str] = {}
    for container in _running(context):
        titles |= {re.split("[:/]", port)[1]: title(container) for port in container["ports"]}
    if not context.comparison.tries_all and not context.once(well).worked:
        return NO_TRIALS
    address = _own_address(context)
    ways = published_ports.ways(context, address, titles)

    def try_all(due: list[str]) -> dict[str, str]:
        return published_ports.rehearse(context, address, {name: ways[name] for name in due})

    return _tried(context, ways, try_all)


def _log_listeners(context: Context) -> Trials:
    """Connect to where containers send their logs: without that, none of them starts again."""
    places = {}
    for container in _running(context):
        driver, *addresses = container["logs"]
        for host, port in re.findall(r"^(.+):(\d+)$", "".join(addresses)):
            places[f"{driver} at {host}:{port}, where {title(container)} logs"] = (host, int(port))
    return _connections(context, places)


def _disks(context: Context) -> Trials:
    """Write where the node and its containers do, as the user who does; look for their mounts."""
    seen = context.once(view)
    of_engine = (f"{seen.data_root}/{name}" for name in ENGINE_DIRECTORIES)
    present = filter(context.has, (*of_engine, *apt.DIRECTORIES))
    directories = (*DIRECTORIES, seen.data_root, *present)
    places = {f"write to {path}": Place(path) for path in directories}
    wanted = set(_FSTAB_PLACE.findall(context.text("/etc/fstab")))
    mounted = capture_host.mounts(seen)
    places |= {f"write to {path}": Place(path) for path in sorted(wanted & set(mounted))}
    places |= _places_of_engine(context, seen.data_root)
    for container in _running(context):
        places |= _places_of(context, container)
        for source in container["mounts"].values():
            wanted.update(map(str, (source, *PurePosixPath(source).parents)))
    mount_troubles = {
        f"mount {path}": "" if path in mounted else "nothing is mounted there" for path in wanted
    }

    def try_all(due: list[str]) -> dict[str, str]:
        written = [name for name in due if name in places]
        troubles = context.probes.write([places[name] for name in written])
        found = {name: mount_troubles[name] for name in due if name in mount_troubles}
        found |= zip(written, troubles, strict=False)
        for name, place in places.items():
            process, is_inside, _ = place.path.partition("/root/")
            if is_inside and not context.text(f"{process}/cmdline"):
                found.pop(name, None)  # its container has ended meanwhile
        return found

    expected = context.once(well).worked
    mounts = [name for name, why in mount_troubles.items() if not why or name in expected]
    return _tried(context, [*sorted(mounts), *places], try_all)


def _places_of_engine(context: Context, data_root: str) -> dict[str, Place]:
    """Return its data as its daemons see them from their units, and its socket for its group."""
    places = {}
    with contextlib.suppress(HostError):
        for unit in filter(context.is_active, (paths.ENGINE_UNIT, CONTAINERD)):
            root = f"/proc/{context.unit(unit)['MainPID']}/root"
            places[f"write to {data_root} as {unit}"] = Place(f"{root}{data_root}")
        if context.is_active(paths.ENGINE_UNIT):
            places |= _users_of_socket(context)
    return places


def _users_of_socket(context: Context) -> dict[str, Place]:
    """Return the Engine's socket for its group, and for each user who is or was a member."""
    socket = str(paths.ENGINE_SOCKET)
    group = re.search(r"(?m)^docker:[^:]*:(\d+):(.*)", context.text("/etc/group"))
    members = group[2].split(",") if group else []
    places = {}
    if group:
        places[f"use {socket} as the group docker"] = Place(socket, uid=NOBODY, gid=int(group[1]))
    for user, uid, gid in _USER.findall(context.text("/etc/passwd")):
        name = f"use {socket} as user {user}"
        if user in members or name in context.once(well).worked:
            best_gid = group[1] if group and user in members else gid
            places[name] = Place(socket, uid=int(uid), gid=int(best_gid))
    return places


def _places_of(context: Context, container: StoredContainer) -> dict[str, Place]:
    """Return a container's volumes and mounts, as its first process has them."""
    status = context.text(f"/proc/{container['pid']}/status")
    ids = [int(number) for number in re.findall(r"(?m)^[UG]id:\s+\d+\s+(\d+)", status)]
    places = {}
    for inside in {*container["mounts"], *container["written"]} if len(ids) == 2 else ():
        source = container["mounts"].get(inside, "")
        is_written = inside in container["written"]
        verb = "write to" if is_written else "read"
        path = os.path.normpath(f"/proc/{container['pid']}/root/{inside}")
        place = Place(path, source, ids[0], ids[1], is_written)
        places[f"{verb} {source or inside} as {title(container)}"] = place
    return places


def _runtime(context: Context) -> Trials:
    """Run the programs that start containers, as containerd would find them."""
    pid = context.unit(CONTAINERD).get("MainPID", "0")
    variables = context.text(f"/proc/{pid}/environ").split("\0")
    search_path = [variable for variable in variables if variable.startswith("PATH=")]

    programs = {SHIM: (SHIM, "-v"), "runc": ("runc", "--version")}
    options = options_in(decoded(context.text(paths.DAEMON_JSON)))
    with contextlib.suppress(KeyError, TypeError):  # it is runc, or a shim
        runtime = options["runtimes"][options["default-runtime"]]
        programs["runc"] = (str(runtime["path"]), "--version")

    def try_all(due: list[str]) -> dict[str, str]:
        troubles = dict.fromkeys(due, "")
        for program in due:
            try:
                context.probes.run("env", *search_path, *programs[program], timeout_s=NAMES_S)
            except HostError as error:
                troubles[program] = error.cause[:200]
        return troubles

    return _tried(context, programs if search_path else (), try_all)


def _package_sources(context: Context) -> Trials:
    """Have apt ask its sources, and check their signatures."""

    def try_all(_due: list[str]) -> dict[str, str]:
        since = context.once(well).at or context.probes.clock()["now"]
        return {APT: apt.update_trouble(context.probes, since + 1)}

    return _tried(context, [APT] if context.has("/usr/bin/apt-get") else [], try_all)


NAMES = Source("try.names", _names, is_slow=True)
PORTS = Source("try.ports", _ports, is_slow=True)
FROM_OUTSIDE = Source("try.outside", _from_outside, is_slow=True)
LOG_LISTENERS = Source("try.logs", _log_listeners, is_slow=True)
DISKS = Source("try.disks", _disks, is_slow=True)
RUNTIME = Source("try.runtime", _runtime, is_slow=True)
PACKAGE_SOURCES = Source("try.packages", _package_sources, is_slow=True)
SOURCES = (NAMES, PORTS, FROM_OUTSIDE, LOG_LISTENERS, DISKS, RUNTIME, PACKAGE_SOURCES)
