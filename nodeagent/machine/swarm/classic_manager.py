"""Queries the managers of a classic Swarm, which serve the Docker API on a port of their own.

A manager requires mutual TLS. This node presents the certificate of its Engine's port
(`agent/steps/classic/engine_tls_port.py`), and checks the manager's address against its
certificate.
"""

from __future__ import annotations

import http.client
import ssl
from pathlib import Path
from typing import Any

from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.machine.model import ManagerInfo
from nodeagent.machine.swarm import classic_gossip_merge

TIMEOUT_S = 5
MAX_BYTES = 1 << 23  # of a response; about 8,000 nodes
NODE_STATUS_LABEL = "  └ Status"  # docker/swarm cluster/swarm/cluster.go, Info


class SwarmManager:
    """Any node's manager, by its address; `tls` is the directory with this node's certificate."""

    def __init__(self, tls: Path = paths.ENGINE_TLS) -> None:
        self._authorities = tls / paths.ENGINE_AUTHORITIES.name
        self._certificate = tls / paths.ENGINE_CERTIFICATE.name

    def info(self, address: str) -> ManagerInfo | None:
        """Return a manager's role and its list of nodes; None if nothing listens.

        Raises HostError if it listens and gives no usable response, also if TLS fails.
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
        classic_gossip_merge.merge_gossip(some, other)

    def _get_info(self, manager: str) -> Any:
        """Return `GET /info` of the manager at this `ip:port`.

        The SDK's `info` would read a response of any size from another machine, so the request is
        sent on the session that the SDK's client is built on.
        """
        from nodeagent.machine.network.http_session_for_sdks import DirectSession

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
