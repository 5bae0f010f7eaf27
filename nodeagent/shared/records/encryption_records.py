"""The records by which a cluster switches WireGuard on and off for its containers' traffic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal, get_args

from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.shared.records.kv_keys import Name

if TYPE_CHECKING:  # the agent does not need that module
    from nodeagent.machine.probes.protocol import Probes

#: The cluster moves to the next phase, in either direction, only when all nodes have reached the
#: current one. So no node ever sends packets that another node would drop.
Phase = Literal[
    "off",
    "connecting",  # the nodes exchange handshakes, and still send unencrypted
    "sending",  # they send through the tunnel, and still accept packets from outside it
    "on",
]
PHASES: tuple[Phase, ...] = get_args(Phase)
SENDING_PHASES = ("sending", "on")


@frozen_dataclass
class Peer:
    address: Name
    public_key: Name  # in hexadecimal


@frozen_dataclass
class Tunnels:
    """The cluster's phase and peers, as set by the servers. Absent while encryption is off."""

    phase: Phase
    vxlan_port: int  # the Swarm's data path port
    generation: int  # of the keys; a rotation increases it
    peers: Mapping[Name, Peer]  # by the node's name
    probes_new_nodes: bool = False  # a server sends probes, and awaits none itself

    @classmethod
    def parse(cls, text: str | None) -> Tunnels | None:
        return json_records.parse(cls, text)


@frozen_dataclass
class TunnelReport:
    """What a node reports to the servers."""

    is_wanted: bool  # by its spec
    phase: Phase = "off"  # that is active in its kernel
    public_key: str = ""
    generation: int = 0
    # Only in the phase `connecting`: how many peers the node has, and which of them do not answer.
    peer_count: int = 0
    silent_peers: tuple[str, ...] = ()
    problem: str = ""  # why it cannot take part
    # See agent/features/wireguard.py.
    sends_probes: bool = False  # set by every node; servers of 0.7.0 ignore its probes otherwise
    unheard_peers: tuple[str, ...] = ()  # in the phase `connecting`: their probes have not passed
    awaits_probe: bool = False  # it is new, and no probe has passed


@frozen_dataclass
class TunnelSettings:
    """A node's tunnel settings, which data/encryption/tunnel.sh applies, including at boot."""

    phase: Phase
    vxlan_port: int
    port: int
    address: str
    mtu: int
    key_file: str

    @classmethod
    def parse(cls, text: str | None) -> TunnelSettings | None:
        return json_records.parse(cls, text)


# -- Status messages

MESSAGES: Mapping[Phase, str] = {
    "off": "containers' traffic between the nodes is not encrypted",
    "connecting": "containers' traffic between the nodes is not encrypted yet",
    "sending": "the encryption of containers' traffic is being switched on or off",
    "on": "containers' traffic between the nodes is encrypted",
}


def read_phase(probes: Probes) -> Phase | None:
    """Return the phase that this node is in; None if it cannot be read."""
    try:
        settings = TunnelSettings.parse(probes.read(str(paths.WIREGUARD_SETTINGS)))
    except (HostError, OSError):
        return None
    return settings.phase if settings else "off"
