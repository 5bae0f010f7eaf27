"""Adapters for classic Swarm: the managers' API, and the gossip protocol of the Engines."""

from __future__ import annotations

import http.client
import socket
import ssl
from pathlib import Path
from typing import Any

from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import HostError, as_host_error
from nodeagent.machine.model import ManagerInfo

# -- Manager API
#
# A manager serves the Docker API on its own port, and requires mutual TLS. This node presents the
# certificate of its Engine's port (`agent/classic/port.py`), and checks the manager's address
# against the manager's certificate.

TIMEOUT_S = 5
MAX_BYTES = 1 << 23  # of a response; about 8,000 nodes
NODE_STATUS_LABEL = "  └ Status"  # docker/swarm cluster/swarm/cluster.go, Info


class SwarmManager:
    """A client for the manager on any node; `tls` is the directory of this node's certificate."""

    def __init__(self, tls: Path = paths.ENGINE_TLS) -> None:
        self._authorities = tls / paths.ENGINE_AUTHORITIES.name
        self._certificate = tls / paths.ENGINE_CERTIFICATE.name

    def info(self, address: str) -> ManagerInfo | None:
        """Return a manager's role and its list of nodes; None if nothing listens.

        Raises HostError if the manager listens but returns no usable response, or if TLS fails.
        """
        manager = f"{address}:{port_numbers.CLASSIC_MANAGER_PORT}"
        self._check_own_certificate(manager)
        try:
            return _parse_info(self._get_info(manager), manager)
        except ConnectionRefusedError:
            return None
        except (OSError, http.client.HTTPException, ValueError, TypeError, KeyError) as error:
            raise HostError("ask", f"the Swarm manager {manager}", error) from error

    def merge_gossip(self, some: str, other: str) -> None:
        _merge_gossip(some, other)

    def _get_info(self, manager: str) -> Any:
        """Return `GET /info` of the manager at this `ip:port`.

        The SDK's `info` would read a response of any size from another machine, so the request is
        sent on the session that the SDK's client is built on.
        """
        from nodeagent.machine.network.http_session import DirectSession

        with DirectSession() as session:  # a new one each time, because certificates are renewed
            session.verify = str(self._authorities)
            session.cert = str(self._certificate)
            response, body = session.get_limited(
                f"https://{manager}/info", timeout_s=TIMEOUT_S, max_bytes=MAX_BYTES
            )
        if response.status_code != http.client.OK:
            raise ValueError(f"status {response.status_code}")
        return json_text.parse(body)

    def _check_own_certificate(self, manager: str) -> None:
        """Raise HostError if this node's certificate or its CAs cannot be loaded."""
        try:
            context = ssl.create_default_context(cafile=str(self._authorities))
            context.load_cert_chain(self._certificate)
        except OSError as error:
            cause = f"no certificate: {error}"
            raise HostError("ask", f"the Swarm manager {manager}", cause) from error


def _parse_info(info: Any, manager: str) -> ManagerInfo:
    """Parse `SystemStatus`, the table that `docker info` prints.

    Its rows are pairs. The first ones describe the manager itself, such as `Role`. Then each node
    has a row with ` NAME` and its ip:port, followed by rows about it, such as NODE_STATUS_LABEL.
    """
    rows = [(str(name), str(value)) for name, value in info["SystemStatus"]]
    about_manager = dict(rows)
    nodes: dict[str, str] = {}
    node = ""
    for name, value in rows:
        if name == NODE_STATUS_LABEL:
            nodes[node] = value
        elif name.startswith(" ") and not name.startswith("  "):
            node = value
    role = about_manager["Role"]
    if role not in ("primary", "replica"):
        raise ValueError(f"its role is {role!r}")
    primary = manager if role == "primary" else about_manager["Primary"]
    return ManagerInfo(role=role, primary=primary, nodes=nodes)


# -- Merging gossip groups
#
# Engines announce their containers by gossip. When an Engine starts, it joins one arbitrary Engine
# that it finds in Consul. If all start at once, they can form several groups that never merge, and
# containers in one group cannot reach those in another.
#
# An Engine that receives a member list merges it into its own, and responds with its own
# list (hashicorp/memberlist net.go, "push/pull"). The response has the same format as the request,
# so it can be forwarded unchanged.

MAX_GOSSIP_BYTES = 1 << 24  # of a response; a node takes about 200
#: A push/pull with no members: the message type, and an empty header in MessagePack.
_EMPTY_PUSH_PULL = b"\x06\x83\xa5Nodes\x00\xacUserStateLen\x00\xa4Join\xc2"


def _merge_gossip(address: str, other_address: str) -> None:
    """Make the Engines at these two addresses exchange their member lists."""
    members = _push_pull(other_address, _EMPTY_PUSH_PULL)
    members = _push_pull(address, members)
    _push_pull(other_address, members)


def _push_pull(address: str, members: bytes) -> bytes:
    """Send a member list to an Engine, and return the Engine's own list."""
    endpoint = (address, port_numbers.ENGINE_GOSSIP_PORT)
    response = b""
    with as_host_error("ask for its neighbours", f"the Engine of {address}", OSError):
        with socket.create_connection(endpoint, TIMEOUT_S) as connection:
            connection.sendall(members)
            while chunk := connection.recv(1 << 16):
                response += chunk
                if len(response) > MAX_GOSSIP_BYTES:
                    raise OSError("its response is too large")
        if not response:
            raise OSError("it closed the connection")
    return response
