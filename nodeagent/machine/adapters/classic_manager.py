"""The adapter for classic Swarm's managers, which take the Docker API on a port of their own.

A manager asks for mutual TLS. This node shows the certificate of its Engine's port
(`steps/classic/engine_port.py`), and checks the manager's address against the manager's certificate.
"""

from __future__ import annotations

import contextlib
import http.client
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.machine import json_text
from nodeagent.machine.adapters import classic_gossip
from nodeagent.machine.model import ManagerInfo

if TYPE_CHECKING:
    import ssl

TIMEOUT_S = 5
MAX_BYTES = 1 << 23  # of an answer; about 8,000 nodes
STATUS = "  └ Status"  # docker/swarm cluster/swarm/cluster.go, Info


class _TlsConnection(http.client.HTTPConnection):
    """What `http.client` itself lacks in an agent; see openssl.py."""

    def __init__(self, address: str, port: int, context: ssl.SSLContext) -> None:
        super().__init__(address, port, timeout=TIMEOUT_S)
        self._context = context

    def connect(self) -> None:
        super().connect()
        self.sock = self._context.wrap_socket(self.sock, server_hostname=self.host)


class SwarmManager:
    """Any node's manager, by its address; `tls` is the directory with this node's certificate."""

    def __init__(self, tls: Path = paths.ENGINE_TLS) -> None:
        self._authorities = tls / paths.ENGINE_AUTHORITIES.name
        self._certificate = tls / paths.ENGINE_CERTIFICATE.name

    def info(self, address: str) -> ManagerInfo | None:
        """Return what a manager says of itself; None where nothing listens.

        Raises HostError when it listens and gives no answer of use, also when TLS fails.
        """
        manager = f"{address}:{paths.CLASSIC_MANAGER_PORT}"
        try:
            answer = self._get_info(address)
            return _parse_info(answer, manager)
        except ConnectionRefusedError:
            return None
        except (OSError, http.client.HTTPException, ValueError, TypeError, KeyError) as error:
            raise HostError("ask", f"the Swarm manager {manager}", error) from error

    def introduce(self, some: str, other: str) -> None:
        classic_gossip.introduce(some, other)

    def _get_info(self, address: str) -> Any:
        tls_context = self._tls_context(address)
        connection = _TlsConnection(address, paths.CLASSIC_MANAGER_PORT, tls_context)
        with contextlib.closing(connection):
            connection.request("GET", "/info")
            response = connection.getresponse()
            body = response.read(MAX_BYTES)
        if response.status != http.client.OK:
            raise ValueError(f"status {response.status}")
        return json_text.parse(body)

    def _tls_context(self, address: str) -> ssl.SSLContext:
        """Read the certificates each time, because they are renewed."""
        import ssl  # large, and only for nodes of a classic Swarm

        try:
            context = ssl.create_default_context(cafile=str(self._authorities))
            context.load_cert_chain(self._certificate)
        except OSError as error:
            manager = f"the Swarm manager {address}:{paths.CLASSIC_MANAGER_PORT}"
            raise HostError("ask", manager, f"no certificate: {error}") from error
        return context


def _parse_info(answer: Any, manager: str) -> ManagerInfo:
    """Read the table `SystemStatus`, which Swarm means for people.

    Its rows are pairs. The first ones are about the manager itself, such as `Role`. Then comes a
    row for each node, ` NAME` and its ip:port, followed by rows about that node, such as STATUS.
    """
    rows = [(str(name), str(value)) for name, value in answer["SystemStatus"]]
    about_manager = dict(rows)
    nodes: dict[str, str] = {}
    node = ""
    for name, value in rows:
        if name == STATUS:
            nodes[node] = value
        elif name.startswith(" ") and not name.startswith("  "):
            node = value
    role = about_manager["Role"]
    if role not in ("primary", "replica"):
        raise ValueError(f"its role is {role!r}")
    primary = manager if role == "primary" else about_manager["Primary"]
    return ManagerInfo(role=role, primary=primary, nodes=nodes)
