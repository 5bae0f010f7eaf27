"""The kinds of trouble that a running container can have, and the words for each.

connections.py collects and reports them, and examine.py and peers.py find them.
"""

from __future__ import annotations

from typing import NamedTuple, TypedDict

from nodeagent.diagnose.collect import Context
from nodeagent.shared.findings import Severity

RECENT_S = 120.0
TAIL_LINES = 30


class LogTail(NamedTuple):
    """The end of the log of a container on this node, or of a service's tasks on all nodes."""

    text: str
    container_id: str = ""


class Trouble(TypedDict, total=False):
    """Why a running container cannot do what it tries. The kind decides on the other keys."""

    kind: str  # a key of WORDINGS in connections.py
    client: str  # the name of a service or a container
    is_service: bool
    node: str
    is_elsewhere: bool
    is_new: bool  # it or its peer has just started
    is_inferred: bool  # from its environment, or from a log that could not be put to the test
    is_configured: bool  # its spec names it, and no log shows trouble
    networks: list[str]
    host: str
    port: int  # 0 if it is not known
    peer: str
    is_peer_service: bool
    peer_networks: list[str]
    peer_nodes: list[str]
    ports: list[int]  # on which the peer listens
    constraints: list[str]  # that the fix adds; absent if there is no fix
    has_data: bool  # a new task might start without it
    overlapping: list[str]  # the client and the peer, if `overlaps_in_updates`
    path: str
    detail: str
    advice: str


def is_thorough(context: Context) -> bool:
    """Whether all services' logs are read, and trouble that does not persist is reported too."""
    return context.is_deep or context.is_about_service


class Wording(NamedTuple):
    """The words for a kind of trouble, with the fields from connections.py."""

    cause: str  # follows the client's name
    advice: str = ""
    severity: Severity = "fail"


_NAMES = "a service is called by its name or an alias; the Swarm ignores container_name and links"
# The overlay's own checks know more, and a warning does not take their place as the root cause.
WORDINGS = {
    "no-shared-network": Wording(
        "does not reach {endpoint}: it shares no network with {peer}",
        "a name resolves only in a network that both are attached to; add it to the stack file too",
    ),
    "other-network": Wording(
        "asks {endpoint}, the address of {peer} in {detail}, a network to which it is not attached",
        "have it use that peer's address in a network that both share, or attach it to {detail}",
    ),
    "similar-name": Wording(
        "asks for {host}, which is not a name in its networks: it may mean {peer}", _NAMES
    ),
    "unknown-name": Wording(
        "asks for {host}, but no service has that name or alias",
        f"{_NAMES}; in its networks are: {{detail}}",
        "warn",
    ),
    "unresolved": Wording(
        "asks for {host}, which does not resolve in its networks",
        "`nodeagent diagnose` on a server knows all services, and says why",
        "warn",
    ),
    "name-not-spread": Wording(
        "cannot resolve {host}, though {peer} runs on {peer_nodes} in the same network",
        "nodes learn each other's names through port 7946, TCP and UDP: a firewall may block it",
        "warn",
    ),
    "overlay": Wording(
        "does not reach {peer} on {peer_nodes}: the overlay network {detail} does not pass",
        "`nodeagent diagnose --deep` on both nodes tests the overlay networks",
        "warn",
    ),
    "scaled-to-zero": Wording(
        "does not reach {endpoint}: {peer} is meant to run no task",
        "it is scaled to 0, or is global and fits no node",
    ),
    "no-task": Wording("does not reach {endpoint}: {peer} has no running and healthy task"),
    "other-port": Wording(
        "asks {endpoint}, but {peer} listens on {ports}",
        "change the port in the settings of one of the two",
    ),
    "refused": Wording(
        "asks {endpoint}, but {peer} on {peer_nodes} refuses connections to port {port}"
    ),
    "loopback": Wording(
        "asks {endpoint}, but {peer} listens on port {port} only on loopback (127.0.0.1)",
        "make that program listen on 0.0.0.0",
    ),
    "localhost": Wording(
        "asks {endpoint}, which is its own container: it is {peer} that listens on {ports}",
        "use that name instead of {host}, in a network that both share",
    ),
    "old-address": Wording(
        "asks {endpoint}, an old address that no task in {detail} has any more",
        "it has resolved a name only once: restart it, or let it resolve the name again",
    ),
    "fixed-address": Wording(
        "asks {endpoint}, an address that no task in {detail} has",
        "each new task gets another address: put the service's name into its settings",
    ),
    "routed-into-bridge": Wording(
        "uses {host}, but {node} routes that address into Docker's bridge {detail}, where no "
        "container has it",
        "move the bridge to an unused subnet: with `bip` in engine.options for docker0, or else by "
        "creating its network again",
    ),
    "dns-hidden": Wording(
        "does not reach its DNS server {host}: the subnet of its network {detail} has that address",
        "make that network again with a subnet that nothing else uses, or name another server",
        "warn",
    ),
    "variable": Wording("runs, but its variable {detail}", "", "warn"),
    "data-left": Wording(
        "runs on {node}, but the data of its {detail} is on {peer_nodes}",
        "each node has its own; what it has written on {node} stays there",
        "warn",
    ),
    "internal": Wording("has only internal networks: it reaches no outside host", "", "info"),
    "no-route-out": Wording(
        "keeps asking for hosts that are not in its networks, and these are internal: {detail}",
        "if it may reach the outside, attach it to a network that is not internal",
        "warn",
    ),
    "not-a-manager": Wording(
        "asks the Docker socket about the Swarm, but runs on {node}, a worker and not a manager",
        "only a manager's Engine knows the services: it needs the constraint node.role==manager",
    ),
    "socket-not-mounted": Wording(
        "wants the Docker socket at {path}, which is not mounted there",
        "a bind mount of /var/run/docker.sock fixes that, but gives it full control of the node",
    ),
    "socket-denied": Wording(
        "is denied permission for the Docker socket {path}: it {detail}",
        "adding the socket's group to it fixes that, but gives it full control of the node",
    ),
    "denied": Wording(
        "is denied permission for {path}: {detail}",
        "change the owner or the mode, or run it as another user",
    ),
    "secret-missing": Wording("lacks {path}: no secret is mounted there", "its secrets: {detail}"),
    "path-missing": Wording("lacks {path}, which is not in its mount: {detail}", "", "warn"),
    "repeated": Wording("runs, but its log keeps showing that {detail}", "", "warn"),
    "logged": Wording("has recently logged that {detail}", "", "info"),
}
