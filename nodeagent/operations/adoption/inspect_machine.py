"""What a machine of a running Swarm is, as it says itself over SSH. Nothing is changed there."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass

from nodeagent.errors import HostError
from nodeagent.machine import json_text
from nodeagent.machine.adapters.engine_responses import swarm_node
from nodeagent.machine.model import JsonObject, SwarmNode, short_name
from nodeagent.machine.terminal_text import one_line

# Runs by `python3 -`, and needs nothing but Python.
LOOK = r"""
import http.client, json, os, pathlib, platform, re, socket, subprocess, sys

def read(path):
    return pathlib.Path(path).read_text(errors="replace") if os.path.isfile(path) else ""

def engine(path):
    connection = http.client.HTTPConnection("engine")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(30)
    try:
        connection.sock.connect("/run/docker.sock")
        connection.request("GET", path)
        answer = connection.getresponse()
        return json.load(answer) if answer.status == 200 else None
    except OSError:
        return None

info = engine("/info") or {}
swarm = info.get("Swarm") or {}
is_manager = swarm.get("ControlAvailable", False)
has_leader = is_manager and not swarm.get("Error")
nodes = (engine("/nodes") if has_leader else None) or []
cards = json.loads(subprocess.check_output(["ip", "-json", "-4", "address"]))
ports = set()
for table, state in (("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")):
    rows = [line.split() for line in read("/proc/net/" + table).splitlines()[1:]]
    ports |= {int(row[1].rpartition(":")[2], 16) for row in rows if row[3] == state}
cluster = re.search(r"^cluster: *['\"]?([\w-]+)", read("/etc/nodeagent/node.yaml"), re.M)
spec = (swarm.get("Cluster") or {}).get("Spec") or {}
print(json.dumps({
    "hostname": socket.gethostname(),
    "processor": platform.machine(),
    "python": list(sys.version_info[:2]),
    "addresses": [
        "%s/%d" % (each["local"], each["prefixlen"])
        for card in cards for each in card.get("addr_info", ())
    ],
    "ports": sorted(ports),
    "has_ufw": "ENABLED=yes" in read("/etc/ufw/ufw.conf"),
    "cluster": cluster[1] if cluster else "",
    "is_half_installed": os.path.exists(sys.argv[1]),
    "is_adopted": os.path.exists(sys.argv[2]),
    "engine": info.get("ServerVersion", ""),
    "is_snap": "/snap/" in info.get("DockerRootDir", ""),
    "daemon_json": read("/etc/docker/daemon.json"),
    "containers": info.get("ContainersRunning", 0),
    "state": swarm.get("LocalNodeState", ""),
    "node_id": swarm.get("NodeID", ""),
    "swarm_id": (swarm.get("Cluster") or {}).get("ID", ""),
    "has_autolock": (spec.get("EncryptionConfig") or {}).get("AutoLockManagers", False),
    "services": len((engine("/services") if has_leader else None) or []),
    "nodes": [
        {
            **{key: node.get(key) for key in ("ID", "Spec", "Status", "ManagerStatus")},
            "Description": {"Hostname": (node.get("Description") or {}).get("Hostname")},
        }
        for node in nodes
    ],
}))
"""
# Prints those of the places (ADDRESS:PORT) to which packets do not get. A refusal is an answer.
PROBE = r"""
import socket, sys
for place in sys.argv[1:]:
    try:
        socket.create_connection(place.split(":"), 4).close()
    except ConnectionRefusedError:
        pass
    except OSError:
        print(place)
"""
_LONGEST = 100


@dataclass(frozen=True)
class Found:
    """One machine."""

    name: str  # its host name, as nodes are named
    processor: str
    python: tuple[int, int]
    addresses: Mapping[str, str]  # each with its network
    ports: frozenset[int]  # on which something listens
    has_ufw: bool
    cluster: str  # whose node it is already; "": none
    is_half_installed: bool
    is_adopted: bool
    engine: str  # its version; "": none answers
    is_snap: bool
    daemon_json: str
    containers: int
    state: str  # in its Swarm: active | locked | inactive | …
    node_id: str
    # The rest only on a manager:
    swarm_id: str
    has_autolock: bool
    services: int
    nodes: tuple[SwarmNode, ...]  # none without a leader

    @property
    def is_node(self) -> bool:
        return bool(self.cluster) and not self.is_half_installed


def read(login: str, output: str) -> Found:
    """Return what LOOK has printed; raises HostError where it is something else."""
    try:
        return _found(json_text.parse(output))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise HostError("look at", login, f"unclear answer: {output[:200]}") from error


def _found(answer: JsonObject) -> Found:
    def word(key: str) -> str:
        return one_line(str(answer[key])[:_LONGEST])

    interfaces = map(ipaddress.IPv4Interface, answer["addresses"])
    major, minor = answer["python"]
    return Found(
        name=short_name(word("hostname")),
        processor=word("processor"),
        python=(int(major), int(minor)),
        addresses={str(each.ip): str(each.network) for each in interfaces},
        ports=frozenset(map(int, answer["ports"])),
        has_ufw=answer["has_ufw"] is True,
        cluster=word("cluster"),
        is_half_installed=answer["is_half_installed"] is True,
        is_adopted=answer["is_adopted"] is True,
        engine=word("engine"),
        is_snap=answer["is_snap"] is True,
        daemon_json=str(answer["daemon_json"]),
        containers=int(answer["containers"]),
        state=word("state"),
        node_id=word("node_id"),
        swarm_id=word("swarm_id"),
        has_autolock=answer["has_autolock"] is True,
        services=int(answer["services"]),
        nodes=tuple(map(swarm_node, answer["nodes"])),
    )
