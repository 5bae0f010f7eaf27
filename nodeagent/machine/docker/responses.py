"""Parses responses of the Engine API into the types of `machine.model` and `machine.swarm`.

A field that the Engine leaves out has its empty value. Workers, and Engines that are in no Swarm,
leave out most fields.
"""

from __future__ import annotations

import binascii
from pathlib import Path
from typing import Any

from nodeagent.core import json_text
from nodeagent.core.port_numbers import VXLAN_PORT
from nodeagent.machine.model import JsonObject, SwarmInfo
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask

_ORGANIZATION_OID = b"\x06\x03\x55\x04\x0a"  # the OID of O in an X.509 name, 2.5.4.10, in DER


def _text_field(response: JsonObject, key: str) -> str:
    return str(response.get(key) or "")


def parse_swarm_info(info: JsonObject, root: Path) -> SwarmInfo:
    """Return the Swarm's state in `GET /info`; `root` is the path of the Engine's `/`."""
    swarm = info.get("Swarm") or {}
    cluster = swarm.get("Cluster") or {}
    spec = cluster.get("Spec") or {}
    state = local_node_state(swarm)
    cluster_id = _text_field(cluster, "ID")
    if not cluster_id and state != "inactive":
        data_root = _text_field(info, "DockerRootDir").lstrip("/")
        cluster_id = _cluster_id_in_certificate(root / data_root)
    return SwarmInfo(
        state=state,
        has_stale_error=_has_stale_error(swarm),
        node_id=_text_field(swarm, "NodeID"),
        is_manager=bool(swarm.get("ControlAvailable")),
        cluster_id=cluster_id,
        labels=spec.get("Labels") or {},
        nodes=int(swarm.get("Nodes") or 0),
        error=_text_field(swarm, "Error"),
        address=_text_field(swarm, "NodeAddr"),
        # A Swarm that was created before Engine 19.03 has none.
        data_path_port=int(cluster.get("DataPathPort") or VXLAN_PORT) if cluster.get("ID") else 0,
        certificate_life_s=int((spec.get("CAConfig") or {}).get("NodeCertExpiry") or 0) // 10**9,
        heartbeat_ns=int((spec.get("Dispatcher") or {}).get("HeartbeatPeriod") or 0),
        managers=tuple(
            sorted(_text_field(each, "Addr") for each in swarm.get("RemoteManagers") or ())
        ),
    )


def local_node_state(swarm: JsonObject) -> str:
    """Return the state in the `Swarm` of `GET /info`; after a stale error it is `active`."""
    if _has_stale_error(swarm):
        return "active"
    return _text_field(swarm, "LocalNodeState") or "inactive"


def _has_stale_error(swarm: JsonObject) -> bool:
    """Whether the Engine's Swarm node failed, and the Engine then restarted it successfully.

    That happens when a worker is promoted, and the manager through which it joined is gone. The
    state stays `error`, without a message, until dockerd restarts, and until then libnetwork treats
    the Swarm as inactive (moby daemon/cluster: `nodeRunner.State` and `IsAgent`).
    """
    is_running = bool(swarm.get("NodeID")) and not swarm.get("Error")
    return is_running and swarm.get("LocalNodeState") == "error"


def _cluster_id_in_certificate(data_root: Path) -> str:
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
    # The issuer, which precedes the subject, has no O. The value's type and length are a byte each.
    _, _, value = contents.partition(_ORGANIZATION_OID)
    return value[2 : 2 + value[1]].decode("utf-8", "replace") if value else ""


def parse_json(content: bytes) -> Any:
    """Return the value in a response; raises ValueError.

    Each task contains its spec and its networks. Equal ones become one object while they are read,
    or the agent's memory would grow with the size of a spec times the number of tasks.
    """
    seen: dict[tuple[str, str], list[object]] = {}

    def share(entry: JsonObject, key: str, owner: object) -> None:
        known = seen.setdefault((key, str(owner)), [])
        if entry[key] not in known:
            known.append(entry[key])
        entry[key] = known[known.index(entry[key])]

    def share_parts(entry: JsonObject) -> JsonObject:
        if "ServiceID" in entry and "Spec" in entry:
            share(entry, "Spec", entry["ServiceID"])
        elif "Addresses" in entry and isinstance(entry.get("Network"), dict):
            share(entry, "Network", entry["Network"].get("ID"))
        return entry

    return json_text.parse_response(content.decode("utf-8", "replace") or "null", share_parts)


def parse_swarm_node(entry: JsonObject) -> SwarmNode:
    return SwarmNode.from_api(_with_keys(entry, "ID", "Spec", "Status"))


def parse_swarm_service(entry: JsonObject) -> SwarmService:
    return SwarmService(_with_keys(entry, "ID", "Version", "Spec"))


def parse_swarm_task(entry: JsonObject) -> SwarmTask:
    return SwarmTask(_with_keys(entry, "DesiredState", "Status"))


def _with_keys(entry: JsonObject, *keys: str) -> JsonObject:
    """Return the entry if it has these keys; otherwise raise KeyError or TypeError.

    No change may be based on an incomplete response.
    """
    for key in keys:
        if not entry[key]:
            raise KeyError(key)
    return entry


def stream_error(message: JsonObject) -> str:
    """Return the error in a progress message of an image load or pull; "" if it has none.

    Newer API versions leave `error` out. The containerd image store reports in plain text that it
    could not unpack an image (moby daemon/containerd/image_exporter.go).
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


def parse_log_lines(stream: bytes) -> str:
    """Return the lines of a log with timestamps, in the order of their times.

    Without a terminal, each message has a header of 8 bytes that ends with the message's length.
    """
    messages, start = [], 0
    while stream[start : start + 4] in (b"\1\0\0\0", b"\2\0\0\0"):
        end = start + 8 + int.from_bytes(stream[start + 4 : start + 8], "big")
        messages.append(stream[start + 8 : end])
        start = end
    text = b"\n".join(messages or [stream]).decode("utf-8", "replace")
    lines = [line.rstrip("\r") for line in text.split("\n") if line[:1].isdecimal()]
    return "\n".join(sorted(lines, key=lambda line: line.partition(" ")[0]))
