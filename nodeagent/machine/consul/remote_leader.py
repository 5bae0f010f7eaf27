"""Asks another Consul server for its leader, at its RPC port.

Each server's HTTP API listens only on its loopback, and gossip does not say who leads. The call
`Status.Leader` needs no token (consul agent/consul/status_endpoint.go).
"""

from __future__ import annotations

import re
import socket
from pathlib import Path

from nodeagent.core import port_numbers
from nodeagent.machine.consul import tls_handshake

RPC_CONSUL = b"\x00"  # consul agent/pool: calls in MessagePack follow
# The header {"ServiceMethod": "Status.Leader", "Seq": 1}, and the arguments {}.
REQUEST = b"\x82\xadServiceMethod\xadStatus.Leader\xa3Seq\x01\x80"
# The response is a header and a short string, which is empty if there is no leader.
LEADER = re.compile(rb"[\xa0-\xbf]([\d.]+:\d+)\Z")


def ask(config_directory: Path, address: str, server_name: str, timeout_s: float) -> str:
    """Return the leader's `ip:port`; "" if the server has none, or does not answer.

    Without a `server_name`, the connection is not encrypted.
    """
    connection: socket.socket
    try:
        if server_name:
            connection = tls_handshake.connect(config_directory, address, server_name, timeout_s)
        else:
            rpc = (address, port_numbers.CONSUL_RPC_PORT)
            connection = socket.create_connection(rpc, timeout_s)
        with connection:
            connection.sendall(RPC_CONSUL + REQUEST)
            leader = LEADER.search(connection.recv(1024))
    except OSError:
        return ""
    return leader[1].decode() if leader else ""
