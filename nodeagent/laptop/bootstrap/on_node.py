"""Collects the facts that `bootstrap` and `add` need, and starts a machine's containers again.

It runs there: see machine/ssh/calls.py.
"""

from __future__ import annotations

import glob
import os
import re
import shutil
import sys
from dataclasses import field
from typing import Any

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.engine_requests import (
    EngineRefusal,
    ask_engine,
    ask_running_engine,
    is_engine_running,
)
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.model import Interface
from nodeagent.machine.process import subprocesses
from nodeagent.machine.ssh.remote_programs import (
    file_size,
    has_ufw,
    list_interfaces,
    listening_ports,
    output_of,
    read_text,
)

_PRIVATE_ADDRESS_URL = "http://169.254.169.254/metadata/v1/interfaces/private/0/ipv4/address"
_DATA_ROOT = "/var/lib/docker"
_DOCKER_SNAP = "snap.docker.dockerd.service"
_ENGINE_PACKAGES = ("docker.io", "docker-ce", "moby-engine")
_TASK_LABEL = "com.docker.swarm.task"


@frozen_dataclass
class DockerFacts:
    """The state of a machine's Docker Engine before the installation."""

    is_installed: bool = False
    can_be_installed: bool = True
    version: str = ""  # "": unknown
    package: str = ""  # "": not from a known package
    is_snap: bool = False
    is_running: bool = False
    containers: int = 0  # running containers
    container_names: tuple[str, ...] = ()  # of those, without a Swarm's tasks; () on a Swarm's node
    auto_removed: tuple[str, ...] = ()  # of those, the ones that were started with --rm
    has_stopped: bool = False  # an earlier run has recorded containers, and not started them yet
    is_in_swarm: bool = False
    managers: tuple[str, ...] = ()  # the addresses of that Swarm's managers
    vxlan_port: int = 0  # that Swarm's; only a manager knows it


@frozen_dataclass
class Facts:
    """What must be known about a machine before anything is changed on it."""

    interfaces: tuple[Interface, ...]
    private_address: str  # from the provider's metadata; "" unless the machine has that address
    processor: str  # as `uname -m` has it
    python: tuple[int, ...]  # major and minor
    linux: tuple[int, ...]  # major and minor
    can_have_nft: bool  # it has nft, or apt to install it
    hostname: str  # in the form that names a node, regardless of the list; may be invalid
    baked: str  # the text of paths.BAKED; "": it is not from a baked image
    spec: str = field(repr=False)  # the text of paths.SPEC; "": it is not a node
    lacks_packages: bool = False  # nodeagent is installed, but apt did not finish successfully
    has_wireguard: bool = False  # in its kernel
    has_ufw: bool = False  # and it is on
    # These change from one moment to the next, so they do not tell two machines apart.
    ports: tuple[int, ...] = field(default=(), compare=False)  # on which something listens
    has_firewall: bool = field(default=False, compare=False)  # a local rule can drop packets
    is_booting: bool = field(default=False, compare=False)  # cloud-init has not ended
    is_unused: bool = field(default=False, compare=False)  # nodeagent has no data of a Swarm there
    docker: DockerFacts = field(default=DockerFacts(), compare=False)


def machine_facts() -> Facts:
    import urllib.request

    try:
        private_address = urllib.request.urlopen(_PRIVATE_ADDRESS_URL, timeout=2).read(64).decode()
    except (OSError, ValueError):
        private_address = ""
    os.environ["PATH"] = f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/bin:/sbin"
    system = os.uname()
    return Facts(
        interfaces=tuple(Interface(*each) for each in list_interfaces()),
        private_address=private_address,
        processor=system.machine,
        python=sys.version_info[:2],
        linux=tuple(map(int, re.findall("[0-9]+", system.release)[:2])),
        can_have_nft=os.path.exists(paths.NFT) or bool(shutil.which("apt-get")),
        hostname=system.nodename,
        baked=read_text(paths.BAKED),
        spec=read_text(paths.SPEC),
        lacks_packages=os.path.exists(paths.PACKAGES_PENDING),
        has_wireguard=_has_wireguard(),
        has_ufw=has_ufw(),
        ports=tuple(listening_ports()),
        has_firewall=_has_firewall(),
        is_booting=paths.CLOUD_INIT_ENABLED.exists() and not paths.CLOUD_INIT_RESULT.exists(),
        is_unused=_is_unused(),
        docker=_docker(),
    )


def record_containers() -> None:
    """Record the ids of the containers to start again; not those that keep restarting."""
    ids = read_text(paths.STOPPED_CONTAINERS).split()  # an earlier run may have stopped these
    ids += [each["Id"] for each in _own_containers() if not each["State"]["Restarting"]]
    LocalFiles().write(paths.STOPPED_CONTAINERS, " ".join(ids) + "\n", None)


def forget_containers() -> None:
    LocalFiles().remove(paths.STOPPED_CONTAINERS)


def start_containers() -> dict[str, str]:
    """Start the recorded containers; return the Engine's refusal for each, or "", by name."""
    containers = _recorded_containers()
    refusals = {_name_of(each): _start(each) for each in containers}
    for each in containers:
        if refusals[_name_of(each)]:  # it may share the network of a later container
            refusals[_name_of(each)] = _start(each)
    return refusals


def container_states() -> dict[str, str]:
    """Return the state of each recorded container by name, such as "running" or "exited"."""
    return {_name_of(each): each["State"]["Status"] for each in _recorded_containers()}


def _recorded_containers() -> list[Any]:
    """Inspect the recorded containers, except those that the user has removed since."""
    ids = dict.fromkeys(read_text(paths.STOPPED_CONTAINERS).split())
    if ids and not is_engine_running():  # a request to its socket would start it
        raise OSError("Docker is not running")
    return list(filter(None, map(_inspect, ids)))


def _start(container: Any) -> str:
    try:
        if not container["State"]["Running"]:
            ask_engine(f"/containers/{container['Id']}/start", method="POST")
    except EngineRefusal as refusal:
        return "" if refusal.status == 304 else refusal.message  # 304: it has just started
    return ""


def _own_containers() -> list[Any]:
    """Inspect the running containers that are not a Swarm's tasks, the oldest first."""
    listed = ask_engine("/containers/json")
    ids = [each["Id"] for each in listed[::-1] if _TASK_LABEL not in (each["Labels"] or {})]
    return list(filter(None, map(_inspect, ids)))


def _inspect(container_id: str) -> Any:
    """Return None for a container that no longer exists."""
    try:
        return ask_engine(f"/containers/{container_id}/json")
    except EngineRefusal as refusal:
        if refusal.status != 404:
            raise
        return None


def _name_of(container: Any) -> str:
    return str(container["Name"]).lstrip("/")


def _has_firewall() -> bool:
    """Whether any rule drops packets. Listing unused legacy rules would load kernel modules."""
    rules = output_of("nft", "list", "ruleset") + output_of("iptables-nft-save")
    if read_text("/proc/net/ip_tables_names"):
        rules += output_of("iptables-legacy-save") or output_of("iptables-save")
    return bool(re.search(r"(?i)\b(drop|reject)\b", rules))


def _is_unused() -> bool:
    """Whether nodeagent has never joined this machine to a Swarm, and keeps no Swarm data on it."""
    if os.path.exists(paths.DISKS) and not os.path.exists(paths.IDENTITY):
        return False  # the disk with its state is not mounted
    files = (paths.SWARM_MODE, paths.ADOPTED, paths.RESTORING)
    directories = (paths.BACKUPS, paths.RECOVERY_COPIES, paths.QUARANTINE, paths.RESTORE_FILES)
    has_contents = any(glob.glob(f"{directory}/*") for directory in directories)
    return not has_contents and not any(map(os.path.exists, files))


def _docker() -> DockerFacts:
    """This does not start a stopped Engine."""
    dockerd = shutil.which("dockerd")
    info = ask_running_engine("/info") or {}
    swarm = info.get("Swarm") or {}
    version = info.get("ServerVersion", "")
    is_in_swarm = swarm.get("LocalNodeState", "inactive") != "inactive"
    if dockerd and not info:
        version = "".join(re.findall(r"version ([^\s,]+)", output_of(dockerd, "--version"))[:1])
        data_root = re.findall(r'"data-root"\s*:\s*"([^"]+)"', read_text(paths.DAEMON_JSON))
        is_in_swarm = os.path.exists(f"{[*data_root, _DATA_ROOT][0]}/swarm/docker-state.json")
    packages = [
        name for name in _ENGINE_PACKAGES if file_size(f"/var/lib/dpkg/info/{name}.md5sums")
    ]
    managers = swarm.get("RemoteManagers") or ()
    is_member = is_in_swarm and os.path.exists(paths.SPEC)
    own = _own_containers() if info.get("ContainersRunning") and not is_member else []
    return DockerFacts(
        is_installed=bool(dockerd),
        can_be_installed=bool(shutil.which("apt-get")),
        version=version,
        package="".join(packages[:1]),
        is_snap=not dockerd and os.path.exists(f"{paths.UNITS}/{_DOCKER_SNAP}"),
        is_running=bool(info),
        containers=info.get("ContainersRunning", 0),
        container_names=tuple(_name_of(each) for each in own),
        auto_removed=tuple(_name_of(each) for each in own if each["HostConfig"]["AutoRemove"]),
        has_stopped=os.path.exists(paths.STOPPED_CONTAINERS),
        is_in_swarm=is_in_swarm,
        managers=tuple(each["Addr"].partition(":")[0] for each in managers),
        vxlan_port=(swarm.get("Cluster") or {}).get("DataPathPort", 0),
    )


def _has_wireguard() -> bool:
    """Test for WireGuard in a temporary network namespace, which leaves the machine unchanged."""
    create = ("ip", "link", "add", "probe", "type", "wireguard")
    try:
        subprocesses.run("unshare", "--net", *create, timeout_s=20)
    except HostError:
        return False
    return True
