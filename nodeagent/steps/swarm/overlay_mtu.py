"""Overlay networks send no larger packets than the network between the nodes carries.

The Engine takes that network for one of 1500 bytes, whatever its interface says, and large answers
then hang (moby #36689). A node with a smaller MTU says so in Consul's catalogue (step `services`).
One server records the smallest (`members`), each node notes that on its disk (`services`), and
gives it to its Engine (`engine`).

The record only ever falls: each change restarts all Engines, and a node that comes and goes must
not do that again and again.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.converge.cluster_changes import UpdateRecord
from nodeagent.converge.grace_period import noted_s
from nodeagent.machine.dockerd_flags import version_of
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import address_of, interface_of
from nodeagent.spec.engine_options import DRIVER_MTU
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.swarm.swarm_nodes import Registrations

USUAL = 1500  # also where an interface has more: the way to other nodes often has not
LEAST = 1280  # of IPv6 (RFC 8200), and so of any network; a worker's root may say anything
LASTS_S = 600.0  # somebody who only tries another one is not to restart all Engines
OPTION_SINCE = (24, 0)  # the first Engine with `default-network-opts`


def parse(text: str | None) -> int:
    """Return the MTU in a text, within its limits; USUAL for anything else."""
    digits = (text or "").strip()
    if not (digits.isascii() and digits.isdigit() and len(digits) <= len("65536")):
        return USUAL
    return min(max(int(digits), LEAST), USUAL)


@dataclass(frozen=True)
class Mtus:
    """What this node knows of the network below its overlays."""

    interface: int = USUAL  # of the one with the cluster address, now
    own: int = USUAL  # what this node goes by, and tells the others
    cluster: int = USUAL
    is_new: bool = False  # the node has not been in a Swarm yet
    doubt: str | None = None  # since when the first two differ: see patience.py
    now_s: float = 0.0  # by the monotonic clock

    @property
    def for_overlays(self) -> int:
        return min(self.own, self.cluster)


def observe(spec: NodeSpec, host: Host) -> Mtus:
    name = interface_of(address_of(spec, host), host.network.interfaces())
    return Mtus(
        interface=parse(host.files.read(Path("/sys/class/net", name, "mtu"))),
        own=of_node(host),
        cluster=parse(host.files.read(paths.CLUSTER_MTU)),
        is_new=not host.files.exists(paths.SWARM_MODE),
        doubt=host.files.read(paths.MTU_MISMATCH),
        now_s=host.clock.monotonic(),
    )


def of_node(host: Host) -> int:
    return parse(host.files.read(paths.OWN_MTU))


def follow_interface(mtus: Mtus) -> Change | None:
    """Go by the interface's MTU: at once on a new node, and else once it has lasted."""
    if mtus.interface == mtus.own:
        return None if mtus.doubt is None else RemoveFile(paths.MTU_MISMATCH)
    since_s = noted_s(mtus.doubt)
    if mtus.is_new or (since_s is not None and mtus.now_s - since_s >= LASTS_S):
        return WriteFile(paths.OWN_MTU, f"{mtus.interface}\n", 0o600)
    if since_s is None:
        return WriteFile(paths.MTU_MISMATCH, f"{mtus.now_s:.0f}", 0o600)
    return None


def record_smallest(
    spec: NodeSpec, registered: Registrations, entries: Entries
) -> Iterator[Change]:
    key = Keys(spec.key_prefix).mtu
    entry = entries.get(key, ABSENT)
    told = [(parse(service.meta.get("mtu")), node) for node, service in registered.items()]
    smallest, node = min(told, default=(USUAL, ""))
    if smallest < parse(entry.value):
        reason = f"have overlay networks fit into the {smallest} bytes that {node} can send"
        yield UpdateRecord(key, str(smallest), entry.index, reason)


def note(recorded: str, noted: str | None) -> Iterator[Change]:
    """Keep the cluster's record on this disk: the Engine starts before Consul answers."""
    if parse(recorded) == parse(noted):
        return
    if parse(recorded) == USUAL:
        yield RemoveFile(paths.CLUSTER_MTU)
    else:
        yield WriteFile(paths.CLUSTER_MTU, f"{parse(recorded)}\n", 0o600)


@dataclass(frozen=True)
class ReplaceIngress:
    """An Engine without the option takes an MTU only for a network that is being created.

    For `ingress` the last harmless chance is before any node has joined the new Swarm.
    """

    mtu: int

    def __str__(self) -> str:
        return f"create the network ingress anew, for packets of {self.mtu} bytes"

    def apply(self, host: Host) -> None:
        host.engine.swarm_replace_ingress({DRIVER_MTU: str(self.mtu)})


def ingress_to_replace(host: Host, version: str) -> ReplaceIngress | None:
    """For the only manager of a Swarm that has nothing in it."""
    own = of_node(host)
    if own == USUAL or version_of(version) >= OPTION_SINCE:
        return None
    return None if DRIVER_MTU in host.engine.swarm_ingress() else ReplaceIngress(own)
