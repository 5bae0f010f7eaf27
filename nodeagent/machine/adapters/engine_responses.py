"""From the JSON of the Engine API to the records of `machine.model`.

Where the Engine leaves a field out, it means the empty value: workers and Engines outside any Swarm
do so with most of them.
"""

from __future__ import annotations

import binascii
from pathlib import Path

from nodeagent.machine.model import JsonObject, SwarmInfo, SwarmNode, short_name

_ORGANIZATION = b"\x06\x03\x55\x04\x0a"  # O in a name, 2.5.4.10, as X.509 writes it (DER)


def _text(answer: JsonObject, key: str) -> str:
    return str(answer.get(key) or "")


def swarm_info(info: JsonObject, root: Path) -> SwarmInfo:
    """Return how GET /info describes the Engine's Swarm; `root` is where its `/` is from here."""
    swarm = info.get("Swarm") or {}
    cluster = swarm.get("Cluster") or {}
    spec = cluster.get("Spec") or {}
    state = _text(swarm, "LocalNodeState") or "inactive"
    cluster_id = _text(cluster, "ID")
    if not cluster_id and state != "inactive":
        data_root = _text(info, "DockerRootDir").lstrip("/")
        cluster_id = _cluster_of_certificate(root / data_root)
    return SwarmInfo(
        state=state,
        node_id=_text(swarm, "NodeID"),
        is_manager=bool(swarm.get("ControlAvailable")),
        cluster_id=cluster_id,
        labels=spec.get("Labels") or {},
        nodes=int(swarm.get("Nodes") or 0),
        error=_text(swarm, "Error"),
        address=_text(swarm, "NodeAddr"),
        managers=tuple(sorted(_text(each, "Addr") for each in swarm.get("RemoteManagers") or ())),
    )


def _cluster_of_certificate(data_root: Path) -> str:
    """Return the Swarm's id, which workers have only in their certificate's organization; or "".

    Source: swarmkit ca/certificates.go, `GenerateNewCSR`: O is the cluster, OU the role.
    """
    path = data_root / "swarm/certificates/swarm-node.crt"
    try:
        pem = path.read_text("utf-8")
        _, _, first = pem.partition("-----BEGIN CERTIFICATE-----")
        base64_text, _, _ = first.partition("-----END CERTIFICATE-----")
        contents = binascii.a2b_base64(base64_text)
    except (OSError, ValueError):
        return ""
    # The issuer, which comes before the subject, has none. Its type and length are a byte each.
    _, _, value = contents.partition(_ORGANIZATION)
    return value[2 : 2 + value[1]].decode("utf-8", "replace") if value else ""


def swarm_node(node: JsonObject) -> SwarmNode:
    """Return one entry of GET /nodes. Raises KeyError or TypeError if it has another shape."""
    spec = node["Spec"]
    status = node["Status"]
    manager = node.get("ManagerStatus") or {}  # of managers alone
    description = node.get("Description") or {}
    address, _, _ = _text(manager, "Addr").rpartition(":")
    return SwarmNode(
        id=node["ID"],
        name=short_name(_text(description, "Hostname")),
        role=spec["Role"],
        state=status["State"],
        availability=spec["Availability"],
        address=address or status.get("Addr", ""),
        is_reachable=manager.get("Reachability") == "reachable",
        is_leader=bool(manager.get("Leader")),
        labels=spec.get("Labels") or {},
    )


def failure(message: JsonObject) -> str:
    """Return what went wrong, by one message of a load or pull that the Engine answers with 200.

    Newer API versions leave `error` out; and containerd's store tells as plain text that it could
    not unpack an image (moby daemon/containerd/image_exporter.go).
    """
    detail = message.get("errorDetail")
    if detail:
        return str(detail.get("message") or detail)
    if "error" in message:
        return str(message["error"])
    text = str(message.get("stream", ""))
    if text.startswith("Error unpacking image"):
        return text.strip()
    return ""
