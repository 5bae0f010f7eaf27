"""Collects the facts about one machine of a running Swarm over SSH, and changes nothing there."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping

from nodeagent.core import json_text
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.sanitize_output import one_line
from nodeagent.machine.docker.responses import parse_swarm_node
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode

# Runs on the machine as `python3 -`, and needs nothing but Python.
INSPECT_SCRIPT = r"""
import http.client, json, os, pathlib, platform, socket, subprocess, sys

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
    "is_node": bool(read("/etc/nodeagent/node.yaml")),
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
# Prints those of its arguments (ADDRESS:PORT) that are unreachable. A refused connection counts as
# reachable.
PORT_PROBE_SCRIPT = r"""
import socket, sys
for endpoint in sys.argv[1:]:
    try:
        socket.create_connection(endpoint.split(":"), 4).close()
    except ConnectionRefusedError:
        pass
    except OSError:
        print(endpoint)
"""
_MAX_VALUE_LENGTH = 100  # characters of a name or a version that a machine reports


@frozen_dataclass
class SwarmMachineFacts:
    """What `INSPECT_SCRIPT` reports about one machine."""

    name: str  # its host name, in the form that names a node
    processor: str
    python: tuple[int, int]
    addresses: Mapping[str, str]  # each with its network
    ports: frozenset[int]  # on which something listens
    has_ufw: bool
    is_node: bool  # of this cluster, since CheckedShell reaches none of another
    is_half_installed: bool
    is_adopted: bool
    engine: str  # its version; "" if no Engine answers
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
    def is_installed(self) -> bool:
        return self.is_node and not self.is_half_installed


def parse_facts(login: str, output: str) -> SwarmMachineFacts:
    """Parse the output of `INSPECT_SCRIPT`; raises HostError if it is anything else."""
    try:
        return _facts_from_json(json_text.parse(output))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise HostError("inspect", login, f"unclear answer: {output[:200]}") from error


def _facts_from_json(answer: JsonObject) -> SwarmMachineFacts:
    def short_text(key: str) -> str:
        return one_line(str(answer[key])[:_MAX_VALUE_LENGTH])

    interfaces = map(ipaddress.IPv4Interface, answer["addresses"])
    major, minor = answer["python"]
    return SwarmMachineFacts(
        name=short_hostname(short_text("hostname")),
        processor=short_text("processor"),
        python=(int(major), int(minor)),
        addresses={str(each.ip): str(each.network) for each in interfaces},
        ports=frozenset(map(int, answer["ports"])),
        has_ufw=answer["has_ufw"] is True,
        is_node=answer["is_node"] is True,
        is_half_installed=answer["is_half_installed"] is True,
        is_adopted=answer["is_adopted"] is True,
        engine=short_text("engine"),
        is_snap=answer["is_snap"] is True,
        daemon_json=str(answer["daemon_json"]),
        containers=int(answer["containers"]),
        state=short_text("state"),
        node_id=short_text("node_id"),
        swarm_id=short_text("swarm_id"),
        has_autolock=answer["has_autolock"] is True,
        services=int(answer["services"]),
        nodes=tuple(map(parse_swarm_node, answer["nodes"])),
    )
