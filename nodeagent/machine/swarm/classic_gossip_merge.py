"""Merges the gossip groups in which a classic Swarm's Engines announce their containers.

When an Engine starts, it joins one other Engine, any that it finds in Consul. If all start at once,
they can form several groups that never merge, and containers in one group cannot reach those in
another.

An Engine that is sent another's member list merges it into its own, and responds with its own list
(hashicorp/memberlist net.go, "push/pull"). The response has the same format as the request, so it
can be forwarded unchanged.
"""

from __future__ import annotations

import socket

from nodeagent.core import port_numbers
from nodeagent.core.errors import HostError

TIMEOUT_S = 5
MAX_BYTES = 1 << 24  # of a response; a node takes about 200
#: A push/pull with no members: the message type, and an empty header in MessagePack.
_EMPTY_PUSH_PULL = b"\x06\x83\xa5Nodes\x00\xacUserStateLen\x00\xa4Join\xc2"


def merge_gossip(address: str, other_address: str) -> None:
    """Make the Engines at these two addresses exchange their member lists."""
    members = _push_pull(other_address, _EMPTY_PUSH_PULL)
    members = _push_pull(address, members)
    _push_pull(other_address, members)


def _push_pull(address: str, members: bytes) -> bytes:
    """Send a member list to an Engine, and return the Engine's own list."""
    endpoint = (address, port_numbers.ENGINE_GOSSIP_PORT)
    response = b""
    try:
        with socket.create_connection(endpoint, TIMEOUT_S) as connection:
            connection.sendall(members)
            while chunk := connection.recv(1 << 16):
                response += chunk
                if len(response) > MAX_BYTES:
                    raise OSError("its answer has no end")
        if not response:
            raise OSError("it closed the connection")
    except OSError as error:
        raise HostError("ask for its neighbours", f"the Engine of {address}", error) from error
    return response
