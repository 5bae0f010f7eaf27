"""The programs that the owner's computer runs on its machines, by `python3 -` over SSH.

Each public function changes nothing, and returns what is then printed as JSON. A machine may have
any release or none, so this file needs only the standard library; remote_script.py fills in
`paths`. It has to start under Python 3.6, in order to report that as too old, which is why some
annotations are quoted. Modules that are slow to load are imported where they are needed.
"""

import glob
import hashlib
import json
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
from typing import Any

from nodeagent.core import paths

_TIMEOUT_S = 20
_PRIVATE_ADDRESS_URL = "http://169.254.169.254/metadata/v1/interfaces/private/0/ipv4/address"
_DATA_ROOT = "/var/lib/docker"
_DOCKER_SNAP = "snap.docker.dockerd.service"
_ENGINE_PACKAGES = ("docker.io", "docker-ce", "moby-engine")
_LISTENING_STATES = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}  # in /proc/net


def identity() -> "dict[str, Any]":
    """Return the fields of `MachineIdentity`. This needs neither the agent nor the Engine."""
    try:
        addresses = [address.partition("/")[0] for _, address in _interfaces()]
    except (OSError, ValueError, subprocess.SubprocessError):
        addresses = []
    try:
        fingerprints = fingerprints_of(json.loads(_read_as_edited(paths.SECRETS)))
    except ValueError:
        fingerprints = []
    return {
        "hostname": platform.node(),
        "addresses": addresses,
        "spec": _read_as_edited(paths.SPEC),
        "identity_json": _read_as_edited(paths.IDENTITY),
        "fingerprints": fingerprints,
    }


def fingerprints_of(secrets: Any) -> "list[str]":
    """Return the fingerprints of the keys in a parsed secrets.json; none if it is damaged."""
    try:
        keys = [("ca", pem) for pem in secrets.get("authorities", ())]
        if "cluster_key" in secrets:
            keys.append(("key", secrets["cluster_key"]))
        return [f"{kind} SHA256:{_digest(key)}" for kind, key in keys]
    except (ValueError, TypeError, AttributeError):
        return []


def machine_facts() -> "dict[str, Any]":
    """Return the fields of `MachineFacts`, for `bootstrap`."""
    import urllib.request

    try:
        private_address = urllib.request.urlopen(_PRIVATE_ADDRESS_URL, timeout=2).read(64).decode()
    except (OSError, ValueError):
        private_address = ""
    return {
        "hostname": platform.node(),
        "interfaces": _interfaces(),
        "private_address": private_address,
        "lacks_packages": os.path.exists(paths.PACKAGES_PENDING),
        "processor": platform.machine(),
        "python": sys.version_info[:2],
        "linux": re.findall("[0-9]+", platform.release())[:2],
        "can_have_nft": os.path.exists(paths.NFT) or bool(shutil.which("apt-get")),
        "has_wireguard": _has_wireguard(),
        "baked": _read(paths.BAKED),
        "spec": _read(paths.SPEC),
        "ports": _listening_ports(),
        "has_ufw": _has_ufw(),
        "is_booting": os.path.exists(paths.CLOUD_INIT_ENABLED)
        and not os.path.exists(paths.CLOUD_INIT_RESULT),
        "is_unused": _is_unused(),
        "docker": _docker(),
    }


def _has_ufw() -> bool:
    return "ENABLED=yes" in _read("/etc/ufw/ufw.conf")


def _is_unused() -> bool:
    """Whether nodeagent has neither brought this machine into a Swarm, nor keeps data of one."""
    if os.path.exists(paths.DISKS) and not os.path.exists(paths.IDENTITY):
        return False  # the disk with its state is not mounted
    files = (paths.SWARM_MODE, paths.ADOPTED, paths.RESTORING)
    directories = (paths.BACKUPS, paths.RECOVERY_COPIES, paths.QUARANTINE, paths.RESTORE_FILES)
    has_contents = any(glob.glob(f"{directory}/*") for directory in directories)
    return not has_contents and not any(map(os.path.exists, files))


def _docker() -> "dict[str, Any]":
    """Return the fields of `DockerFacts`. An Engine that is off stays off."""
    dockerd = shutil.which("dockerd", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/bin")
    info = _ask_running_engine("/info") or {}
    swarm = info.get("Swarm") or {}
    version = info.get("ServerVersion", "")
    is_in_swarm = swarm.get("LocalNodeState", "inactive") != "inactive"
    if dockerd and not info:
        version = "".join(re.findall(r"version ([^\s,]+)", _output(dockerd, "--version"))[:1])
        data_root = re.findall(r'"data-root"\s*:\s*"([^"]+)"', _read(paths.DAEMON_JSON))
        is_in_swarm = os.path.exists(f"{[*data_root, _DATA_ROOT][0]}/swarm/docker-state.json")
    packages = [name for name in _ENGINE_PACKAGES if _size(f"/var/lib/dpkg/info/{name}.md5sums")]
    return {
        "is_installed": bool(dockerd),
        "can_be_installed": bool(shutil.which("apt-get")),
        "version": version,
        "package": "".join(packages[:1]),
        "is_snap": not dockerd and os.path.exists(f"{paths.UNITS}/{_DOCKER_SNAP}"),
        "is_running": bool(info),
        "containers": info.get("ContainersRunning", 0),
        "is_in_swarm": is_in_swarm,
        "managers": [each["Addr"].partition(":")[0] for each in swarm.get("RemoteManagers") or ()],
        "vxlan_port": (swarm.get("Cluster") or {}).get("DataPathPort", 0),
    }


def _has_wireguard() -> bool:
    """Try it in a network namespace that ends with the command, so the machine stays as it is."""
    create = "ip link add probe type wireguard && echo yes"
    return "yes" in _output("unshare", "--net", "sh", "-c", f"PATH=$PATH:/usr/sbin:/sbin; {create}")


def node_state() -> "dict[str, Any]":
    """Return the fields of `NodeState`, for `push`, `remove` and `uninstall`."""
    version = _start(paths.LAUNCHER, "--version")
    status = _start(paths.LAUNCHER, "status", "--json")
    info = _ask_running_engine("/info") or {}
    return {
        "processor": platform.machine(),
        "is_installed": os.path.exists(paths.LAUNCHER),
        "spec": _read(paths.SPEC),
        "pushed_spec": _read(paths.PUSHED_SPEC) or _read(f"{paths.USER_DATA_FILES}/node.yaml"),
        "old_spec": _read(paths.PUSH_OLD_SPEC),
        "installed_digests": _read(paths.PUSH_INSTALLED),
        "changed_json": _read(paths.PUSH_CHANGED),
        "serials_json": _read(paths.PUSH_SERIALS),
        "is_drained_by_push": os.path.exists(paths.PUSH_DRAINED),
        "backup_bytes": sum(map(_size, glob.glob(f"{paths.BACKUPS}/*.backup"))),
        "release": _read(paths.RELEASE_DIGEST).strip(),
        "old_release": _read(paths.PUSH_OLD_RELEASE).strip(),
        "version_line": version.communicate()[0],
        "status_json": status.communicate()[0],
        "adoption_json": _read(paths.ADOPTED),
        "is_paused": os.path.exists(paths.PAUSED),
        "is_classic": _read(paths.SWARM_MODE).strip() == "classic",
        "engine_version": info.get("ServerVersion", ""),
        "has_autolock": _has_autolock(info),
        "is_swarm_leader": _is_swarm_leader(info),
        "lacks_nft": not os.path.exists(paths.NFT),
    }


def task_counts() -> "dict[str, Any]":
    """On a manager, return a `ServiceTasks` for each service that is no job, by its id."""
    services = {}
    for service in _ask_engine("/services?status=true"):
        mode = service["Spec"]["Mode"]
        if "Global" in mode or "Replicated" in mode:
            services[service["ID"]] = {
                "name": service["Spec"]["Name"],
                "running": service["ServiceStatus"]["RunningTasks"],
                "desired": service["ServiceStatus"]["DesiredTasks"],
                "is_global": "Global" in mode,
            }
    return {"services": services}


def cluster_state() -> "dict[str, Any]":
    """On a server, return Consul's members and voters, and the Swarm's objects, if it has them."""
    from urllib.parse import quote

    peers = _start(paths.LAUNCHER, "consul", "operator", "raft", "list-peers")
    members = _start(paths.LAUNCHER, "consul", "members")
    swarm = {}
    nodes = _ask_running_engine("/nodes")
    if nodes is not None:
        filters = quote(json.dumps({"desired-state": ["ready", "running"]}))
        tasks = _ask_engine(f"/tasks?filters={filters}")
        swarm = {"nodes": nodes, "services": _ask_engine("/services"), "tasks": tasks}
        swarm["services_of_lost_nodes"] = {
            node["ID"]: _services_with_tasks_on(node["ID"])
            for node in nodes
            if node["Status"]["State"] != "ready"
        }
    return {"peers": peers.communicate()[0], "members": members.communicate()[0], **swarm}


def _services_with_tasks_on(node_id: str) -> "list[str]":
    """Return their ids. Tasks that have been replaced count, as long as the Swarm keeps them."""
    from urllib.parse import quote

    filters = quote(json.dumps({"node": [node_id]}))
    return [task["ServiceID"] for task in _ask_engine_or_none(f"/tasks?filters={filters}") or []]


def storage() -> "dict[str, Any]":
    """Return the machine's mount table and its Engine's volumes."""
    return {"mounts": _read(paths.MOUNT_TABLE), "volumes": _ask_engine("/volumes")["Volumes"] or []}


def swarm_member() -> "dict[str, Any]":
    """Return the fields of `SwarmMachineFacts`, for `adopt`."""
    info = _ask_engine_or_none("/info") or {}
    swarm = info.get("Swarm") or {}
    nodes: list[Any] = []
    services: list[Any] = []
    if swarm.get("ControlAvailable") and not swarm.get("Error"):  # a manager that has a leader
        nodes = _ask_engine_or_none("/nodes") or []
        services = _ask_engine_or_none("/services") or []
    return {
        "hostname": platform.node(),
        "processor": platform.machine(),
        "python": sys.version_info[:2],
        "addresses": [address for _, address in _interfaces()],
        "ports": _listening_ports(),
        "has_ufw": _has_ufw(),
        "is_node": bool(_read(paths.SPEC)),
        "is_half_installed": os.path.exists(paths.CLOUD_INIT_SCRIPT),
        "is_adopted": os.path.exists(paths.ADOPTED),
        "engine": info.get("ServerVersion", ""),
        "is_snap": "/snap/" in info.get("DockerRootDir", ""),
        "daemon_json": _read(paths.DAEMON_JSON),
        "containers": info.get("ContainersRunning", 0),
        "state": swarm.get("LocalNodeState", ""),
        "node_id": swarm.get("NodeID", ""),
        "swarm_id": (swarm.get("Cluster") or {}).get("ID", ""),
        "has_autolock": _has_autolock(info),
        "services": len(services),
        "nodes": [_without_details(node) for node in nodes],
    }


def _read_bytes(path: object) -> bytes:
    try:
        with open(str(path), "rb") as file:
            return file.read()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return b""


def _read(path: object) -> str:
    """Return a file's text; "" if there is no such file."""
    return _read_bytes(path).decode("utf-8", "replace")


def _read_as_edited(path: object) -> str:
    """Like `_read`, for a file that an editor may have saved as UTF-16 or with a BOM."""
    data = _read_bytes(path)
    is_utf16 = data[:2] in (b"\xff\xfe", b"\xfe\xff")
    return data.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")


def _size(path: str) -> int:
    try:
        return os.path.getsize(path)
    except OSError:
        return 0


def _digest(key: str) -> str:
    return hashlib.sha256(f"nodeagent {key.strip()}".encode()).hexdigest()


def _start(*words: object) -> "subprocess.Popen[str]":
    command = ["timeout", str(_TIMEOUT_S), *map(str, words)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)


def _output(*words: object) -> str:
    """Return what a program prints, whatever its exit code; "" if it is missing or hangs."""
    command = [str(word) for word in words]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def _interfaces() -> "list[tuple[str, str]]":
    """Return the name of an interface and `ADDRESS/PREFIX`, for each IPv4 address."""
    interfaces = []
    output = subprocess.check_output(["ip", "-json", "-4", "address"], timeout=5)
    for link in json.loads(output):
        for entry in link.get("addr_info", ()):
            name = entry.get("label", link["ifname"])
            interfaces.append((name, f"{entry['local']}/{entry['prefixlen']}"))
    return interfaces


def _listening_ports() -> "list[int]":
    ports = set()
    for table, listening_state in _LISTENING_STATES.items():
        for line in _read(f"/proc/net/{table}").splitlines()[1:]:
            _, local, _, state = line.split()[:4]
            if state == listening_state:
                ports.add(int(local.rpartition(":")[2], 16))
    return sorted(ports)


def _ask_engine(path: str) -> Any:
    """Return the Engine's answer, or raise OSError. Docker's client may be missing here."""
    import http.client

    connection = http.client.HTTPConnection("docker")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(_TIMEOUT_S)
    try:
        connection.sock.connect(str(paths.ENGINE_SOCKET))
        connection.request("GET", path)
        response = connection.getresponse()
        answer = json.load(response)
    except (ValueError, http.client.HTTPException) as error:
        raise OSError(f"the Engine's answer is unclear: {error}") from error
    if response.status != 200:
        raise OSError(f"the Engine answers {response.status}: {answer}")
    return answer


def _ask_engine_or_none(path: str) -> Any:
    try:
        return _ask_engine(path)
    except OSError:
        return None


def _ask_running_engine(path: str) -> Any:
    """Return None if the Engine is down: a request to its socket would start it."""
    is_active = _output("systemctl", "is-active", paths.ENGINE_UNIT).strip() == "active"
    return _ask_engine_or_none(path) if is_active else None


def _has_autolock(info: "dict[str, Any]") -> bool:
    for key in ("Swarm", "Cluster", "Spec", "EncryptionConfig"):
        info = info.get(key) or {}
    return bool(info.get("AutoLockManagers"))


def _is_swarm_leader(info: "dict[str, Any]") -> bool:
    swarm = info.get("Swarm") or {}
    if not swarm.get("ControlAvailable") or swarm.get("Error"):  # no manager, or it has no leader
        return False
    node = _ask_engine_or_none(f"/nodes/{swarm['NodeID']}") or {}
    return bool((node.get("ManagerStatus") or {}).get("Leader"))


def _without_details(node: "dict[str, Any]") -> "dict[str, Any]":
    """Leave out the node's plug-ins and certificates, which are most of its entry."""
    hostname = (node.get("Description") or {}).get("Hostname")
    kept = {key: node.get(key) for key in ("ID", "Spec", "Status", "ManagerStatus")}
    return {**kept, "Description": {"Hostname": hostname}}
