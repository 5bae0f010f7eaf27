"""The records by which a cluster switches WireGuard on and off for its containers' traffic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, get_args

from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.probes.protocol import Probes
from nodeagent.shared.records.kv_keys import Name

#: The cluster goes from one phase to the next only when all nodes are in it, in either direction.
#: So no node ever sends what another one does not take.
Phase = Literal[
    "off",
    "connecting",  # the nodes shake hands, and send in the clear
    "sending",  # they send through the tunnel, and still take packets from outside of it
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
    """What the servers have decided. While encryption is off, there is no such record."""

    phase: Phase
    vxlan_port: int  # the Swarm's data path port
    generation: int  # of the keys; a rotation increases it
    peers: Mapping[Name, Peer]  # by the node's name
    probes_new_nodes: bool = False  # a server does; those of release 0.3.0 do not

    @classmethod
    def parse(cls, text: str | None) -> Tunnels | None:
        return json_records.parse(cls, text)


@frozen_dataclass
class TunnelReport:
    """What a node reports to the servers."""

    is_wanted: bool  # by its spec
    phase: Phase = "off"  # that its kernel has
    public_key: str = ""
    generation: int = 0
    # Only in the phase `connecting`: with how many peers it has tried, and which do not answer.
    peer_count: int = 0
    silent_peers: tuple[str, ...] = ()
    problem: str = ""  # why it cannot take part
    # See agent/features/wireguard.py. Release 0.3.0 has none of these.
    sends_probes: bool = False
    unheard_peers: tuple[str, ...] = ()  # in the phase `connecting`: their probes have not passed
    awaits_probe: bool = False  # it is new, and no probe has passed


@frozen_dataclass
class TunnelSettings:
    """What a node's kernel is to have, also after a boot; data/encryption/tunnel.sh reads it."""

    phase: Phase
    vxlan_port: int
    port: int
    address: str
    mtu: int
    key_file: str

    @classmethod
    def parse(cls, text: str | None) -> TunnelSettings | None:
        return json_records.parse(cls, text)


# -- Says whether the containers' traffic between the nodes is encrypted.

MESSAGES: Mapping[Phase, str] = {
    "off": "containers' traffic between the nodes is not encrypted",
    "connecting": "containers' traffic between the nodes is not encrypted yet",
    "sending": "the encryption of containers' traffic is being switched on or off",
    "on": "containers' traffic between the nodes is encrypted",
}


def read_phase(probes: Probes) -> Phase | None:
    """Return the cluster's phase as this node has it; None if that cannot be read."""
    try:
        settings = TunnelSettings.parse(probes.read(str(paths.WIREGUARD_SETTINGS)))
    except (HostError, OSError):
        return None
    return settings.phase if settings else "off"
