"""The gossip by which a classic Swarm's Engines learn where each other's containers are.

An Engine joins one other when it starts, any that it finds in Consul. When all start at once, that
can make several groups, which nothing joins later: containers of one do not reach those of another.

An Engine that is sent the nodes that another one knows takes them for its own, and answers with
those that it knows (hashicorp/memberlist net.go, "push/pull"). The answer has the same form, so it
can be passed on as it is.
"""

from __future__ import annotations

import socket

from nodeagent import paths
from nodeagent.errors import HostError

TIMEOUT_S = 5
MAX_BYTES = 1 << 24  # of an answer; a node takes about 200
#: Asks for the nodes and names none: the kind of message, and an empty header in MessagePack.
_ASK = b"\x06\x83\xa5Nodes\x00\xacUserStateLen\x00\xa4Join\xc2"


def introduce(some: str, other: str) -> None:
    """Have two Engines, by their addresses, know all that the other one knows."""
    known = _exchange(other, _ASK)
    known = _exchange(some, known)
    _exchange(other, known)


def _exchange(address: str, nodes: bytes) -> bytes:
    """Tell an Engine of nodes, and return those that it knows."""
    place = (address, paths.ENGINE_GOSSIP_PORT)
    answer = b""
    try:
        with socket.create_connection(place, TIMEOUT_S) as connection:
            connection.sendall(nodes)
            while part := connection.recv(1 << 16):
                answer += part
                if len(answer) > MAX_BYTES:
                    raise OSError("its answer has no end")
        if not answer:
            raise OSError("it closed the connection")
    except OSError as error:
        raise HostError("ask for its neighbours", f"the Engine of {address}", error) from error
    return answer
