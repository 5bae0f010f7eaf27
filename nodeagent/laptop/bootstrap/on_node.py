"""Collects the facts that `bootstrap` and `add` need, and starts a machine's containers again.

It runs there: see machine/ssh/calls.py.
"""

import glob
import os
import platform
import re
import shutil
import sys
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.engine_requests import (
    EngineRefusal,
    ask_engine,
    ask_running_engine,
    is_engine_running,
)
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


def machine_facts() -> "dict[str, Any]":
    """Return the fields of `MachineFacts`, for `bootstrap`."""
    import urllib.request

    try:
        private_address = urllib.request.urlopen(_PRIVATE_ADDRESS_URL, timeout=2).read(64).decode()
    except (OSError, ValueError):
        private_address = ""
    return {
        "hostname": platform.node(),
        "interfaces": list_interfaces(),
        "private_address": private_address,
        "lacks_packages": os.path.exists(paths.PACKAGES_PENDING),
        "processor": platform.machine(),
        "python": sys.version_info[:2],
        "linux": re.findall("[0-9]+", platform.release())[:2],
        "can_have_nft": os.path.exists(paths.NFT) or bool(shutil.which("apt-get")),
        "has_wireguard": _has_wireguard(),
        "baked": read_text(paths.BAKED),
        "spec": read_text(paths.SPEC),
        "ports": listening_ports(),
        "has_ufw": has_ufw(),
        "has_firewall": _has_firewall(),
        "is_booting": os.path.exists(paths.CLOUD_INIT_ENABLED)
        and not os.path.exists(paths.CLOUD_INIT_RESULT),
        "is_unused": _is_unused(),
        "docker": _docker(),
    }


def running_containers() -> "dict[str, str]":
    """Return the ids of the containers to start again, by name; not those that keep restarting."""
    running = [each for each in _own_containers() if not each["State"]["Restarting"]]
    return {_name_of(each): each["Id"] for each in running}


def start_containers() -> "dict[str, str]":
    """Start the recorded containers; return the Engine's refusal for each, or "", by name."""
    containers = _recorded_containers()
    refusals = {_name_of(each): _start(each) for each in containers}
    for each in containers:
        if refusals[_name_of(each)]:  # it may share the network of a later container
            refusals[_name_of(each)] = _start(each)
    return refusals


def container_states() -> "dict[str, str]":
    """Return the state of each recorded container by name, such as "running" or "exited"."""
    return {_name_of(each): each["State"]["Status"] for each in _recorded_containers()}


def _recorded_containers() -> "list[Any]":
    """Inspect the recorded containers, except those that the user has removed since."""
    ids = dict.fromkeys(read_text(paths.STOPPED_CONTAINERS).split())
    if ids and not is_engine_running():  # a request to its socket would start it
        sys.exit("Docker is not running")
    return list(filter(None, map(_inspect, ids)))


def _start(container: Any) -> str:
    try:
        if not container["State"]["Running"]:
            ask_engine(f"/containers/{container['Id']}/start", method="POST")
    except EngineRefusal as refusal:
        return "" if refusal.status == 304 else refusal.message  # 304: it has just started
    return ""


def _own_containers() -> "list[Any]":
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
    listings = "nft list ruleset; iptables-nft-save"
    if read_text("/proc/net/ip_tables_names"):
        listings += "; iptables-legacy-save || iptables-save"
    rules = output_of("sh", "-c", f"PATH=$PATH:/usr/sbin:/sbin; {listings}")
    return bool(re.search(r"(?i)\b(drop|reject)\b", rules))


def _is_unused() -> bool:
    """Whether nodeagent has never joined this machine to a Swarm, and keeps no Swarm data on it."""
    if os.path.exists(paths.DISKS) and not os.path.exists(paths.IDENTITY):
        return False  # the disk with its state is not mounted
    files = (paths.SWARM_MODE, paths.ADOPTED, paths.RESTORING)
    directories = (paths.BACKUPS, paths.RECOVERY_COPIES, paths.QUARANTINE, paths.RESTORE_FILES)
    has_contents = any(glob.glob(f"{directory}/*") for directory in directories)
    return not has_contents and not any(map(os.path.exists, files))


def _docker() -> "dict[str, Any]":
    """Return the fields of `DockerFacts`, without starting a stopped Engine."""
    dockerd = shutil.which("dockerd", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/bin")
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
    is_member = is_in_swarm and os.path.exists(paths.SPEC)
    own = _own_containers() if info.get("ContainersRunning") and not is_member else []
    return {
        "is_installed": bool(dockerd),
        "can_be_installed": bool(shutil.which("apt-get")),
        "version": version,
        "package": "".join(packages[:1]),
        "is_snap": not dockerd and os.path.exists(f"{paths.UNITS}/{_DOCKER_SNAP}"),
        "is_running": bool(info),
        "containers": info.get("ContainersRunning", 0),
        "container_names": [_name_of(each) for each in own],
        "auto_removed": [_name_of(each) for each in own if each["HostConfig"]["AutoRemove"]],
        "has_stopped": os.path.exists(paths.STOPPED_CONTAINERS),
        "is_in_swarm": is_in_swarm,
        "managers": [each["Addr"].partition(":")[0] for each in swarm.get("RemoteManagers") or ()],
        "vxlan_port": (swarm.get("Cluster") or {}).get("DataPathPort", 0),
    }


def _has_wireguard() -> bool:
    """Test for WireGuard in a temporary network namespace, which leaves the machine unchanged."""
    create = "ip link add probe type wireguard && echo yes"
    return "yes" in output_of(
        "unshare", "--net", "sh", "-c", f"PATH=$PATH:/usr/sbin:/sbin; {create}"
    )
